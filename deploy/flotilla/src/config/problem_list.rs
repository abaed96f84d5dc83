//! Collects the problems of a configuration, so that one run reports all of them.

use itertools::Itertools as _;

/// Problems of a configuration, each in one line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProblemList(Vec<String>);

impl ProblemList {
    /// Adds the lines of `text`. Ignores lines that the list already contains.
    pub fn add(&mut self, text: impl AsRef<str>) {
        for line in text.as_ref().lines() {
            if !self.0.iter().any(|known| known == line) {
                self.0.push(line.to_owned());
            }
        }
    }

    /// Returns the value of a successful check. Adds the error of a failed one.
    pub fn record<T>(&mut self, result: anyhow::Result<T>) -> Option<T> {
        result.map_err(|error| self.add(format!("{error:#}"))).ok()
    }

    /// Returns the problems in the order in which they were added.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// Ends the checks.
    ///
    /// # Errors
    /// All problems, one per line.
    pub fn into_result(self) -> anyhow::Result<()> {
        if self.0.is_empty() { Ok(()) } else { Err(anyhow::Error::msg(self.0.join("\n"))) }
    }
}

/// A problem in the configuration, with its location.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{location}: {message}")]
pub struct ConfigProblem {
    /// `file:line`, the environment variable or the flag.
    pub location: String,
    /// The key or section with the problem, which therefore counts as not set. For an unknown key, the most
    /// similar known one. Empty: the whole file.
    pub key: String,
    /// Description with the key, the limit and the value.
    pub message: String,
}

impl ConfigProblem {
    pub(super) fn new(location: impl Into<String>, key: &str, message: impl Into<String>) -> Self {
        ConfigProblem { location: location.into(), key: key.into(), message: message.into() }
    }
}

/// All problems of a configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.iter().join("\n"))]
pub struct InvalidConfig(pub Vec<ConfigProblem>);
