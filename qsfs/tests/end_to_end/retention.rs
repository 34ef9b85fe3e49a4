//! Retention against a client that has the kit and the admin's file.
