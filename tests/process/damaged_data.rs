//! No answer comes from damaged or expired data.
