//! The error of all checks of a request.

/// An invalid field of a request. The description contains the limit and the value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {description}")]
pub struct Violation {
    /// Path of the field in the request.
    pub field: String,
    /// Why the field is invalid.
    pub description: String,
}

impl Violation {
    /// Creates a violation, which is displayed as `field: description`.
    pub fn new(field: impl Into<String>, description: impl Into<String>) -> Violation {
        Violation { field: field.into(), description: description.into() }
    }

    /// Prepends `prefix` to the path of the field. Checks of nested values can thus build the full path only
    /// if they fail.
    pub fn with_prefix(mut self, prefix: impl Into<String>) -> Violation {
        let mut path: String = prefix.into();
        if !path.is_empty() && !self.field.is_empty() {
            path.push('.');
        }
        path.push_str(&self.field);
        self.field = path;
        self
    }

    /// Creates a violation for a number outside `min` to `max`.
    pub fn range(
        field: impl Into<String>,
        min: impl std::fmt::Display,
        max: impl std::fmt::Display,
        got: impl std::fmt::Display,
    ) -> Violation {
        Violation::new(field, format!("must be {min} to {max}, got {got}"))
    }
}
