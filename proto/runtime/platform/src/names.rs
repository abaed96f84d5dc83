//! File names and paths that mean the same on all systems, so that a folder can move between them.

use std::path::{MAIN_SEPARATOR, Path};

/// Whether each system can store a file with this name. Windows reserves the names of devices, also with an
/// extension, and drops a final dot or space. Source: Microsoft, "Naming Files, Paths, and Namespaces".
pub fn is_portable(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or_default().trim_end().to_ascii_lowercase();
    let port = stem.strip_prefix("com").or(stem.strip_prefix("lpt"));
    let is_device = ["con", "prn", "aux", "nul", "conin$", "conout$"].contains(&stem.as_str())
        || port.is_some_and(|number| number.parse().is_ok_and(char::is_numeric));
    !is_device
        && !name.is_empty()
        && !name.ends_with(['.', ' '])
        && !name.contains(|c: char| c.is_ascii_control() || r#"<>:"/\|?*"#.contains(c))
}

/// Returns a relative path of this system with `/` between its parts.
pub fn with_slashes(path: &str) -> String {
    path.replace(MAIN_SEPARATOR, "/")
}

/// Returns the path in a URL after `file://`. On Windows, `/C:/data` means `C:/data`.
pub fn path_of_url(path: &str) -> &str {
    path.strip_prefix('/').filter(|rest| Path::new(rest).is_absolute()).unwrap_or(path)
}
