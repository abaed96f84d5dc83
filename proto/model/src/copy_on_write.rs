//! A value that its copies share until one of them changes. Each change of the catalogue publishes a new
//! placement map. With thousands of collections, a full copy of the map would take milliseconds.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use crate::stored::{EncodedField, InvalidMessage, Stored};

/// See the module. It is stored like the value itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyOnWrite<T>(Arc<T>);

impl<T: Stored> Stored for CopyOnWrite<T> {
    fn write(&self, number: u32, out: &mut Vec<u8>) {
        self.0.write(number, out);
    }

    fn read(field: EncodedField<'_>) -> Result<CopyOnWrite<T>, InvalidMessage> {
        T::read(field).map(CopyOnWrite::from)
    }
}

impl<T> CopyOnWrite<T> {
    /// Returns the current state. Later changes do not affect it.
    pub fn share(&self) -> Arc<T> {
        self.0.clone()
    }
}

impl<T> From<T> for CopyOnWrite<T> {
    fn from(value: T) -> CopyOnWrite<T> {
        CopyOnWrite(Arc::new(value))
    }
}

impl<T> Deref for CopyOnWrite<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for CopyOnWrite<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_share_the_value_until_a_change() {
        let mut value = CopyOnWrite::from(0);
        let copy = value.clone();
        assert!(Arc::ptr_eq(&value.share(), &copy.share()));
        *value = 1;
        assert_eq!((*value, *copy), (1, 0));
    }
}
