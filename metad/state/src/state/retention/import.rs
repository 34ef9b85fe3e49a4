//! Retained states that `qsfs recover` has found on the backends.
