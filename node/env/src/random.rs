//! Random numbers from the operating system, suitable for keys and ids.

use uuid::Uuid;

/// Fills `bytes` with random bytes.
///
/// Aborts the process if the operating system returns an error, because ids and election timeouts depend on
/// randomness. On Linux, calls succeed after early boot.
pub fn fill(bytes: &mut [u8]) {
    if let Err(error) = getrandom::fill(bytes) {
        tracing::error!(%error, "cannot get random bytes from the operating system");
        std::process::abort();
    }
}

/// Returns a random number from the full range.
pub fn u64() -> u64 {
    let mut bytes = [0; 8];
    fill(&mut bytes);
    u64::from_le_bytes(bytes)
}

/// Returns a random UUID (version 4).
pub fn uuid() -> Uuid {
    let mut bytes = [0; 16];
    fill(&mut bytes);
    uuid::Builder::from_random_bytes(bytes).into_uuid()
}

#[cfg(test)]
mod tests {
    #[test]
    fn uuids_are_unique_and_version_4() {
        let a = super::uuid();
        let b = super::uuid();
        assert_ne!(a, b);
        assert_eq!(a.get_version_num(), 4);
        assert_ne!(super::u64(), super::u64());
    }
}
