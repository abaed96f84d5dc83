//! Limits the memory of conditions and queries while they are parsed and converted. Each of them takes up to
//! a kilobyte, but only three bytes in JSON, and some conditions are copied.

use std::cell::Cell;

use flotilla_model::parse_memory;
use serde::Deserialize;
use serde::de::{Error, SeqAccess};

/// Maximum memory for the elements of a list, including those of the lists within it, in bytes.
const LIST_BYTES_MAX: usize = 32 << 20;
/// Approximate size of the message for a condition, in bytes. It is smaller than the parsed condition.
const MESSAGE_BYTES: usize = 256;

thread_local! {
    /// The memory that the outermost list on this thread may still take. `None`: the thread reads no list.
    static REMAINING_BYTES: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Limits the memory of all lists that this thread reads, and of all copies that it makes, until it is
/// dropped. Has no effect within another one.
pub(crate) struct ListMemory {
    is_outermost: bool,
}

impl ListMemory {
    /// Starts the limit.
    pub(crate) fn limit() -> ListMemory {
        let is_outermost = REMAINING_BYTES.get().is_none();
        if is_outermost {
            REMAINING_BYTES.set(Some(LIST_BYTES_MAX));
        }
        ListMemory { is_outermost }
    }
}

impl Drop for ListMemory {
    fn drop(&mut self) {
        if self.is_outermost {
            REMAINING_BYTES.set(None);
        }
    }
}

/// Takes memory from the current limit. Returns whether enough remained.
pub(crate) fn take_memory(bytes: usize) -> bool {
    let remaining = REMAINING_BYTES.get().and_then(|remaining| remaining.checked_sub(bytes));
    if remaining.is_some() {
        REMAINING_BYTES.set(remaining);
    }
    remaining.is_some()
}

/// Returns the memory of the later forms of a condition, value or query: a message for the router, and the
/// router's copy of it.
pub(crate) fn converted_bytes<T>() -> usize {
    2 * size_of::<T>().min(MESSAGE_BYTES)
}

/// Reads the elements of a list, as long as they are within the limit.
pub(crate) fn read_elements<'de, T, A>(mut list: A) -> Result<Vec<T>, A::Error>
where
    T: Deserialize<'de>,
    A: SeqAccess<'de>,
{
    let _memory = ListMemory::limit();
    // Only a list that serde has buffered, for a flattened or untagged type, has a known length. The parser
    // has then counted the buffer, but not the elements.
    let buffered = list.size_hint().unwrap_or(0);
    parse_memory::take_memory::<A::Error>(buffered.saturating_mul(size_of::<T>()))?;
    let mut elements = Vec::with_capacity(buffered.min(LIST_BYTES_MAX / size_of::<T>().max(1)));
    while let Some(element) = list.next_element()? {
        parse_memory::take_memory::<A::Error>(converted_bytes::<T>())?;
        if !take_memory(size_of::<T>()) {
            return Err(A::Error::custom("the request contains too many conditions, values or queries"));
        }
        elements.push(element);
    }
    Ok(elements)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::filter::OneOrMany;

    /// An element that takes much more memory than its text. Contains further elements.
    #[derive(Debug, Default, Deserialize)]
    #[serde(default)]
    struct Element {
        _content: [u64; 32],
        nested: Option<OneOrMany<Element>>,
    }

    fn read(elements: usize, nested: usize) -> Result<OneOrMany<Element>, serde_json::Error> {
        let list = |element: &str, count: usize| format!("[{}]", vec![element; count].join(","));
        let element = format!("{{\"nested\":{}}}", list("{}", nested));
        serde_json::from_str(&list(&element, elements))
    }

    #[test]
    fn memory_of_all_lists_together_is_limited() {
        let max = LIST_BYTES_MAX / size_of::<Element>();
        // The second list on the same thread has the whole limit again.
        for _ in 0..2 {
            assert_eq!(read(max / 10, 9).unwrap().0.len(), max / 10);
            for (elements, nested) in [(max + 1, 0), (max / 10, 10)] {
                let error = read(elements, nested).unwrap_err().to_string();
                assert!(error.contains("too many conditions"), "{error}");
            }
        }
    }
}
