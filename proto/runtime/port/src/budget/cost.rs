//! The resources that a request has used.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use flotilla_meter::ObjectReads;
use flotilla_proto::v1;

/// Contains the [`Cost`] in a response, for example `cpu_us=210,memory=16500,read=3072,tokens=0`.
pub static COST_HEADER: HeaderName = HeaderName::from_static("flotilla-cost");

/// The cost of a request so far, on this process and on the nodes that have answered it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// The sum over all threads. It does not include the replication of a write, or its application.
    pub cpu_time: Duration,
    /// The highest reservation in one process.
    pub memory_bytes: u64,
    /// The size of the stored data that it has read, from memory or from disk.
    pub bytes_read: u64,
    /// The input of all calls to models.
    pub model_tokens: u64,
    /// The reads of data that is in an object store.
    pub objects: ObjectReads,
}

impl Cost {
    /// Sets the [`COST_HEADER`]. Each response needs it, so this avoids the slower `format!`.
    pub(crate) fn write_to(self, headers: &mut HeaderMap) {
        let v1::RequestCost { cpu_micros, memory_bytes, bytes_read, model_tokens, .. } = self.into();
        let parts = [
            ("cpu_us=", cpu_micros),
            (",memory=", memory_bytes),
            (",read=", bytes_read),
            (",tokens=", model_tokens),
            (",object_requests=", self.objects.requests),
            (",object_bytes=", self.objects.bytes),
            (",object_round_trips=", self.objects.round_trips),
            (",object_cache_hits=", self.objects.cache_hits),
        ];
        let count = if self.objects == ObjectReads::default() { 4 } else { parts.len() };
        // Filled from its end. It has room for the names and for eight numbers of 20 digits.
        let mut text = [0; 264];
        let mut start = text.len();
        for (name, mut number) in parts.into_iter().take(count).rev() {
            loop {
                start -= 1;
                text[start] = b'0' + (number % 10) as u8;
                number /= 10;
                if number == 0 {
                    break;
                }
            }
            start -= name.len();
            text[start..][..name.len()].copy_from_slice(name.as_bytes());
        }
        if let Ok(mut value) = HeaderValue::from_bytes(&text[start..]) {
            // Otherwise each value would evict a constant header from the compression table of HTTP/2.
            value.set_sensitive(true);
            headers.insert(&COST_HEADER, value);
        }
    }

    /// Removes and parses the [`COST_HEADER`]. Ignores further parts, which a newer version can append.
    pub(crate) fn take_from(headers: &mut HeaderMap) -> Option<Cost> {
        let value = headers.remove(&COST_HEADER)?;
        let mut numbers =
            value.to_str().ok()?.split(',').map_while(|part| part.split_once('=')?.1.parse().ok());
        Some(Cost {
            cpu_time: Duration::from_micros(numbers.next()?),
            memory_bytes: numbers.next()?,
            bytes_read: numbers.next()?,
            model_tokens: numbers.next()?,
            objects: ObjectReads {
                requests: numbers.next().unwrap_or(0),
                bytes: numbers.next().unwrap_or(0),
                round_trips: numbers.next().unwrap_or(0),
                cache_hits: numbers.next().unwrap_or(0),
            },
        })
    }
}

impl From<Cost> for v1::RequestCost {
    fn from(Cost { cpu_time, memory_bytes, bytes_read, model_tokens, objects }: Cost) -> v1::RequestCost {
        let cpu_micros = u64::try_from(cpu_time.as_micros()).unwrap_or(u64::MAX);
        let ObjectReads { requests, bytes, round_trips, cache_hits } = objects;
        let objects = (objects != ObjectReads::default()).then_some(v1::ObjectReads {
            requests,
            bytes,
            round_trips,
            cache_hits,
        });
        v1::RequestCost { cpu_micros, memory_bytes, bytes_read, model_tokens, objects }
    }
}

impl From<v1::RequestCost> for Cost {
    fn from(cost: v1::RequestCost) -> Cost {
        let v1::RequestCost { cpu_micros, memory_bytes, bytes_read, model_tokens, objects } = cost;
        let v1::ObjectReads { requests, bytes, round_trips, cache_hits } = objects.unwrap_or_default();
        let objects = ObjectReads { requests, bytes, round_trips, cache_hits };
        Cost { cpu_time: Duration::from_micros(cpu_micros), memory_bytes, bytes_read, model_tokens, objects }
    }
}

impl std::ops::AddAssign for Cost {
    fn add_assign(&mut self, other: Cost) {
        self.cpu_time = self.cpu_time.saturating_add(other.cpu_time);
        self.memory_bytes = self.memory_bytes.max(other.memory_bytes);
        self.bytes_read = self.bytes_read.saturating_add(other.bytes_read);
        self.model_tokens = self.model_tokens.saturating_add(other.model_tokens);
        self.objects = self.objects.combine(other.objects, u64::saturating_add);
    }
}
