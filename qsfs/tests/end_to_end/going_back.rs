//! Mounts of retained states, and rollbacks.
