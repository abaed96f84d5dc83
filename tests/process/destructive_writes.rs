//! A write that destroys data does exactly what was meant, or fails.
