//! The stored form of blocks. A tag binds each block to its object and its position, so any range of an
//! object can be verified alone.
//!
//! ```text
//! without a key:  block | XXH3-128 of the block, seeded by the object and the block's number
//! with a key:     AES-256-GCM of the block, with its number as the nonce | tag
//! ```
//!
//! Each object has its own key, derived from the tenant's key and the object's id by HKDF-SHA256 (RFC 5869).

use std::fmt;

use ring::{aead, hkdf};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};
use zeroize::Zeroizing;

use super::location::ObjectLayout;
use crate::random;

pub(super) const TAG_BYTES: usize = 16;
const KEY_BYTES: usize = 32;
/// A wrapped key starts with this many bytes that identify its master key, followed by a salt.
const MASTER_ID_BYTES: usize = 8;
const SALT_BYTES: usize = 32;

/// A key of 256 bits: that of a tenant, or a master key that wraps those.
#[derive(Clone)]
pub struct ObjectKey(Zeroizing<[u8; KEY_BYTES]>);

impl fmt::Debug for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ObjectKey")
    }
}

impl From<[u8; KEY_BYTES]> for ObjectKey {
    fn from(bytes: [u8; KEY_BYTES]) -> ObjectKey {
        ObjectKey(Zeroizing::new(bytes))
    }
}

impl ObjectKey {
    /// Creates a new key.
    pub fn random() -> ObjectKey {
        let mut key = ObjectKey::from([0; KEY_BYTES]);
        random::fill(&mut *key.0);
        key
    }

    fn cipher(&self, salt: &[u8], purpose: &[u8]) -> Option<aead::LessSafeKey> {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&*self.0);
        Some(aead::LessSafeKey::new(secret.expand(&[purpose], &aead::AES_256_GCM).ok()?.into()))
    }

    /// Returns bytes that differ between master keys, and reveal nothing about them.
    fn master_id(&self) -> Option<[u8; MASTER_ID_BYTES]> {
        let cipher = self.cipher(&[], b"flotilla master key id")?;
        cipher
            .seal_in_place_separate_tag(nonce(0), aead::Aad::empty(), &mut [])
            .ok()?
            .as_ref()
            .first_chunk()
            .copied()
    }

    /// Encrypts `key` with this master key. The result opens only under the same `name`.
    pub fn wrap(&self, name: &str, key: &ObjectKey) -> Option<Vec<u8>> {
        let mut salt = [0; SALT_BYTES];
        random::fill(&mut salt);
        let mut sealed = Vec::with_capacity(KEY_BYTES + TAG_BYTES);
        sealed.extend_from_slice(&*key.0);
        let cipher = self.cipher(&salt, b"flotilla tenant key")?;
        cipher.seal_in_place_append_tag(nonce(0), aead::Aad::from(name), &mut sealed).ok()?;
        Some([&self.master_id()?[..], &salt, &sealed].concat())
    }

    /// Returns a test for the results of [`ObjectKey::wrap`] with this master key.
    pub fn wrapped_test(&self) -> impl Fn(&[u8]) -> bool + use<> {
        let id = self.master_id();
        move |wrapped| id.is_some_and(|id| wrapped.starts_with(&id))
    }

    /// Reverses [`ObjectKey::wrap`]; `None` for another master key or name.
    pub fn open_wrapped(&self, name: &str, wrapped: &[u8]) -> Option<ObjectKey> {
        let (salt, sealed) = wrapped.get(MASTER_ID_BYTES..)?.split_at_checked(SALT_BYTES)?;
        let mut sealed = Zeroizing::new(sealed.to_vec());
        let cipher = self.cipher(salt, b"flotilla tenant key")?;
        let key = cipher.open_in_place(nonce(0), aead::Aad::from(name), &mut sealed).ok()?;
        <[u8; KEY_BYTES]>::try_from(&*key).ok().map(ObjectKey::from)
    }
}

fn nonce(block: u32) -> aead::Nonce {
    let mut bytes = [0; aead::NONCE_LEN];
    bytes[..4].copy_from_slice(&block.to_le_bytes());
    aead::Nonce::assume_unique_for_key(bytes)
}

impl ObjectLayout {
    /// Returns the size of a chunk in the store, in bytes.
    pub fn stored_bytes(&self, chunk: u32) -> u64 {
        self.chunk_blocks(chunk).len() as u64 * (u64::from(self.block_bytes) + TAG_BYTES as u64)
    }

    /// Returns the blocks in a whole chunk without encryption; `None` if it is damaged.
    pub fn open_plain_chunk(&self, chunk: u32, stored: &[u8]) -> Option<Vec<u8>> {
        BlockCipher::plain(self).open(self.chunk_blocks(chunk), stored)
    }
}

/// Converts between the blocks of one object and their stored form.
pub(super) struct BlockCipher {
    block_bytes: usize,
    seed: u64,
    key: Option<aead::LessSafeKey>,
}

impl BlockCipher {
    /// Creates the cipher that only adds checksums.
    pub fn plain(layout: &ObjectLayout) -> BlockCipher {
        let seed = xxh3_64(layout.id.chunk_name(0).as_bytes());
        BlockCipher { block_bytes: layout.block_bytes as usize, seed, key: None }
    }

    pub fn encrypting(layout: &ObjectLayout, key: &ObjectKey) -> Option<BlockCipher> {
        let key = key.cipher(layout.id.chunk_name(0).as_bytes(), b"flotilla segment object")?;
        Some(BlockCipher { key: Some(key), ..BlockCipher::plain(layout) })
    }

    fn checksum(&self, number: u32, block: &[u8]) -> [u8; TAG_BYTES] {
        xxh3_128_with_seed(block, self.seed.wrapping_add(number.into())).to_le_bytes()
    }

    /// Returns the stored form of whole blocks, of which the first has the number `first`.
    pub fn seal(&self, first: u32, blocks: &[u8]) -> Option<Vec<u8>> {
        assert!(blocks.len().is_multiple_of(self.block_bytes), "all blocks have the same size");
        let mut stored = Vec::with_capacity(blocks.len() / self.block_bytes * (self.block_bytes + TAG_BYTES));
        for (number, block) in (first..).zip(blocks.chunks(self.block_bytes)) {
            let start = stored.len();
            stored.extend_from_slice(block);
            if let Some(key) = &self.key {
                let tag =
                    key.seal_in_place_separate_tag(nonce(number), aead::Aad::empty(), &mut stored[start..]);
                stored.extend_from_slice(tag.ok()?.as_ref());
            } else {
                stored.extend(self.checksum(number, block));
            }
        }
        Some(stored)
    }

    /// Reverses [`BlockCipher::seal`]; `None` unless `stored` contains exactly these blocks.
    pub fn open(&self, numbers: std::ops::Range<u32>, stored: &[u8]) -> Option<Vec<u8>> {
        let stored_bytes = self.block_bytes + TAG_BYTES;
        if stored.len() != numbers.len() * stored_bytes {
            return None;
        }
        let mut blocks = Vec::with_capacity(numbers.len() * self.block_bytes + TAG_BYTES);
        for (number, sealed) in numbers.zip(stored.chunks(stored_bytes)) {
            let start = blocks.len();
            blocks.extend_from_slice(sealed);
            let (block, tag) = sealed.split_at(self.block_bytes);
            let is_intact = match &self.key {
                Some(key) => {
                    key.open_in_place(nonce(number), aead::Aad::empty(), &mut blocks[start..]).is_ok()
                }
                None => self.checksum(number, block) == tag,
            };
            if !is_intact {
                return None;
            }
            blocks.truncate(start + self.block_bytes);
        }
        Some(blocks)
    }
}
