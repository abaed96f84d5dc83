//! The stored form of an object. It binds the content to the object's name, so that changed, truncated and
//! exchanged objects are detected.
//!
//! ```text
//! without a key:  content | XXH3-128 of the content, seeded by the name
//! with a key:     AES-256-GCM of the content, with the name as associated data | tag | salt (32 bytes)
//! ```
//!
//! Each object has its own key, derived from the customer's key and the random salt by HKDF-SHA256 (RFC
//! 5869). So the number of objects is not limited by the size of the nonce.

use anyhow::{Context as _, anyhow, ensure};
use flotilla_env::objects::ObjectKey;
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::{aead, digest, hkdf, hmac};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};
use zeroize::Zeroizing;

const CHECK_BYTES: usize = 16;
const SALT_BYTES: usize = 32;
const KEY_BYTES: usize = 32;

/// A customer's key of 256 bits.
#[derive(Clone)]
pub struct EncryptionKey(Zeroizing<Vec<u8>>);

impl std::fmt::Debug for EncryptionKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("EncryptionKey")
    }
}

impl EncryptionKey {
    /// Reads a file with 64 hexadecimal digits, as `openssl rand -hex 32` writes it.
    pub fn read(path: &std::path::Path) -> anyhow::Result<EncryptionKey> {
        let mut keys = EncryptionKey::read_all(path)?;
        ensure!(keys.len() == 1, "{}: must contain one key, but has {}", path.display(), keys.len());
        Ok(keys.remove(0))
    }

    /// Like [`EncryptionKey::read`], for a file with one or more keys, each on its own line.
    pub fn read_all(path: &std::path::Path) -> anyhow::Result<Vec<EncryptionKey>> {
        let name = path.display();
        let text = Zeroizing::new(std::fs::read(path).with_context(|| format!("cannot read {name}"))?);
        let keys = text.trim_ascii().split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).map(|digits| {
            let key: Option<Vec<u8>> = digits.as_chunks::<2>().0.iter().map(parse_hex_byte).collect();
            key.filter(|_| digits.len() == KEY_BYTES * 2).map(Zeroizing::new).map(EncryptionKey)
        });
        keys.collect::<Option<_>>().with_context(|| {
            format!("{name}: must contain 64 hexadecimal digits; create a key with `openssl rand -hex 32`")
        })
    }

    /// Returns the same key for the objects of segments.
    pub fn to_object_key(&self) -> ObjectKey {
        ObjectKey::from(std::array::from_fn(|position| self.0[position]))
    }

    fn derive<L: hkdf::KeyType, K: for<'a> From<hkdf::Okm<'a, L>>>(
        &self,
        salt: &[u8],
        purpose: &[u8],
        len: L,
    ) -> anyhow::Result<K> {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0);
        Ok(secret.expand(&[purpose], len).map_err(|_| anyhow!("cannot derive a key"))?.into())
    }

    fn cipher(&self, salt: &[u8]) -> anyhow::Result<(aead::LessSafeKey, aead::Nonce)> {
        let key = aead::LessSafeKey::new(self.derive(salt, b"flotilla backup object", &aead::AES_256_GCM)?);
        Ok((key, aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN])))
    }
}

fn parse_hex_byte(pair: &[u8; 2]) -> Option<u8> {
    Some((char::from(pair[0]).to_digit(16)? * 16 + char::from(pair[1]).to_digit(16)?) as u8)
}

/// Converts between the content of objects and their stored form.
#[derive(Clone, Debug)]
pub(crate) struct Envelope(Option<(EncryptionKey, hmac::Key)>);

impl Envelope {
    pub fn new(key: Option<EncryptionKey>) -> anyhow::Result<Envelope> {
        let Some(key) = key else { return Ok(Envelope(None)) };
        let names = key.derive(&[], b"flotilla backup names", hmac::HMAC_SHA256)?;
        Ok(Envelope(Some((key, names))))
    }

    /// Returns a hash of 64 hexadecimal digits. With a key, it reveals nothing about `text`.
    pub fn hash(&self, text: &[u8]) -> String {
        match &self.0 {
            Some((_, names)) => hex(hmac::sign(names, text).as_ref()),
            None => hex(digest::digest(&digest::SHA256, text).as_ref()),
        }
    }

    pub fn is_encrypted(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the size of the stored form of a content with this size.
    pub fn stored_len(&self, len: u64) -> u64 {
        len + (CHECK_BYTES + if self.is_encrypted() { SALT_BYTES } else { 0 }) as u64
    }

    pub fn seal(&self, name: &str, content: &[u8]) -> anyhow::Result<Vec<u8>> {
        let mut stored = Vec::with_capacity(self.stored_len(content.len() as u64) as usize);
        stored.extend_from_slice(content);
        let Some((key, _)) = &self.0 else {
            stored.extend(checksum(name, content));
            return Ok(stored);
        };
        let mut salt = [0; SALT_BYTES];
        SystemRandom::new().fill(&mut salt).map_err(|_| anyhow!("the system returns no random numbers"))?;
        let (cipher, nonce) = key.cipher(&salt)?;
        cipher
            .seal_in_place_append_tag(nonce, aead::Aad::from(name), &mut stored)
            .map_err(|_| anyhow!("cannot encrypt"))?;
        stored.extend(salt);
        Ok(stored)
    }

    pub fn open(&self, name: &str, mut stored: Vec<u8>) -> anyhow::Result<Vec<u8>> {
        let len = stored.len().checked_sub(self.stored_len(0) as usize).context("it is truncated")?;
        let is_intact = match &self.0 {
            None => stored[len..] == checksum(name, &stored[..len]),
            Some((key, _)) => {
                let (encrypted, salt) = stored.split_at_mut(len + CHECK_BYTES);
                let (cipher, nonce) = key.cipher(salt)?;
                cipher.open_in_place(nonce, aead::Aad::from(name), encrypted).is_ok()
            }
        };
        ensure!(is_intact, "its checksum does not match");
        stored.truncate(len);
        Ok(stored)
    }
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn checksum(name: &str, content: &[u8]) -> [u8; CHECK_BYTES] {
    xxh3_128_with_seed(content, xxh3_64(name.as_bytes())).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn envelope(key: Option<u8>) -> Envelope {
        Envelope::new(key.map(|byte| EncryptionKey(vec![byte; KEY_BYTES].into()))).unwrap()
    }

    #[test]
    fn changed_truncated_and_exchanged_objects_are_detected() {
        for envelope in [envelope(None), envelope(Some(1))] {
            let stored = envelope.seal("a", b"the content").unwrap();
            assert_eq!(stored.len() as u64, envelope.stored_len(11));
            assert_eq!(stored.starts_with(b"the content"), !envelope.is_encrypted());
            assert_eq!(envelope.open("a", stored.clone()).unwrap(), b"the content");
            assert!(envelope.open("b", stored.clone()).is_err());
            assert!(self::envelope(Some(2)).open("a", stored.clone()).is_err());
            for n in 0..stored.len() {
                let mut flipped = stored.clone();
                flipped[n] ^= 1;
                assert!(
                    envelope.open("a", flipped).is_err() && envelope.open("a", stored[..n].to_vec()).is_err()
                );
            }
        }
    }

    #[test]
    fn key_file_contains_64_digits() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, is_valid) in [
            ("aB".repeat(32) + "\n", true),
            ("a".repeat(63), false),
            ("a".repeat(65), false),
            ("g".repeat(64), false),
        ] {
            std::fs::write(file.path(), text).unwrap();
            assert_eq!(EncryptionKey::read(file.path()).is_ok(), is_valid);
        }
    }
}
