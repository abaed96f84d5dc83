//! Credentials, folders and listeners give no more access than they state, with default settings.
