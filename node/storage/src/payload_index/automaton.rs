//! Searches a term dictionary for similar words, and skips branches that cannot contain a match.

use flotilla_model::fulltext::{EditDistances, TermExpansion};
use tantivy_fst::Automaton;

/// An automaton that accepts the words matching a [`TermExpansion`].
pub(super) struct ExpansionAutomaton<'a>(pub(super) &'a TermExpansion);

/// State after some bytes: the whole characters read, and the bytes of an incomplete one.
#[derive(Clone)]
pub(super) struct AutomatonState {
    /// Edit distances so far; `None` if no continuation can match.
    distances: Option<EditDistances>,
    part: [u8; 4],
    len: usize,
}

impl Automaton for ExpansionAutomaton<'_> {
    type State = AutomatonState;

    fn start(&self) -> AutomatonState {
        AutomatonState { distances: Some(self.0.first_row()), part: [0; 4], len: 0 }
    }

    fn is_match(&self, state: &AutomatonState) -> bool {
        let edits = state.distances.as_ref().and_then(|distances| self.0.distance(distances));
        state.len == 0 && edits.is_some()
    }

    fn can_match(&self, state: &AutomatonState) -> bool {
        state.distances.is_some()
    }

    fn accept(&self, state: &AutomatonState, byte: u8) -> AutomatonState {
        let mut next = state.clone();
        let Some(distances) = &state.distances else { return next };
        let Some(slot) = next.part.get_mut(next.len) else {
            // A UTF-8 character has at most four bytes.
            next.distances = None;
            return next;
        };
        *slot = byte;
        next.len += 1;
        let decoded = next.part.get(..next.len).and_then(|part| std::str::from_utf8(part).ok());
        if let Some(char) = decoded.and_then(|text| text.chars().next()) {
            next.len = 0;
            next.distances = Some(self.0.next_row(distances, char)).filter(|row| self.0.can_match(row));
        }
        next
    }
}
