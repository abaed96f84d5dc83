//! A long read finishes, and is not repeated while its server works on it.
