//! A placement map that its copies share until one of them changes. With thousands of collections, a copy takes milliseconds, and
//! each change of the catalogue publishes one.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use flotilla_proto::placement::PlacementMap;
use serde::{Deserialize, Serialize};

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SharedMap(Arc<PlacementMap>);

impl SharedMap {
    /// Returns the current state. Later changes do not affect it.
    pub fn share(&self) -> Arc<PlacementMap> {
        self.0.clone()
    }
}

impl Deref for SharedMap {
    type Target = PlacementMap;

    fn deref(&self) -> &PlacementMap {
        &self.0
    }
}

impl DerefMut for SharedMap {
    fn deref_mut(&mut self) -> &mut PlacementMap {
        Arc::make_mut(&mut self.0)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ids::Epoch;

    use super::*;

    #[test]
    fn copies_share_the_map_until_a_change() {
        let mut map = SharedMap::default();
        let copy = map.clone();
        assert!(Arc::ptr_eq(&map.share(), &copy.share()));
        map.epoch = Epoch(1);
        assert_eq!((map.epoch, copy.epoch), (Epoch(1), Epoch(0)));
    }
}
