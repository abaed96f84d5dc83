//! The Model Context Protocol in front of a router.
