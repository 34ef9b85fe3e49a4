//! The space that retention holds.
