//! Rejects a write with an unknown field or an unknown value of an enum. The decoder would skip the field or
//! use a default, although a newer client can have sent a condition in it.
//!
//! The check reads only the headers of the fields, and skips texts and vectors in one step.

use flotilla_meter as meter;
use flotilla_model::Violation;
use prost::encoding::decode_varint;

use super::layout::{Content, FieldLayout, MessageLayout};
use super::{DEPTH_MAX, MethodLayout};

const ADVICE: &str = "which this server does not know: omit it, or upgrade the server";

impl MethodLayout {
    /// Checks the request of a method that changes data.
    ///
    /// # Errors
    /// The first unknown field or value. The decoder rejects malformed messages.
    pub fn check_known(&self, message: &[u8]) -> Result<(), Violation> {
        let mut unknown = None;
        if self.signature.is_strict {
            self.visit(&self.messages[self.signature.request], message, 0, &mut unknown);
        }
        unknown.map_or(Ok(()), Err)
    }

    /// Returns `None` at an unknown field, and if the message is malformed.
    fn visit(
        &self,
        layout: &MessageLayout,
        mut input: &[u8],
        depth: usize,
        unknown: &mut Option<Violation>,
    ) -> Option<()> {
        while !input.is_empty() {
            meter::charge(3);
            let key = decode_varint(&mut input).ok()?;
            let field = layout.fields.get((key >> 3) as usize).and_then(Option::as_ref);
            if field.is_none() && !layout.reserved.iter().any(|range| range.contains(&((key >> 3) as i32))) {
                let reason = format!("{} has the field number {}, {ADVICE}", layout.name, key >> 3);
                *unknown = Some(Violation::new("message", reason));
                return None;
            }
            let len = match key & 7 {
                0 => input.iter().position(|byte| *byte < 0x80)? + 1,
                1 => 8,
                2 => usize::try_from(decode_varint(&mut input).ok()?).ok()?,
                5 => 4,
                // The decoder would skip a reserved group, and the fields behind it would remain unchecked.
                _ => {
                    *unknown =
                        field.is_none().then(|| Violation::new("message", format!("has a group, {ADVICE}")));
                    return None;
                }
            };
            let mut content = input.split_off(..len)?;
            match field {
                Some(FieldLayout { content: Content::Message(index) | Content::Record(index), .. }) => {
                    // The decoder counts the levels of a record separately.
                    if key & 7 == 2 && depth <= 2 * DEPTH_MAX {
                        self.visit(&self.messages[*index], content, depth + 1, unknown)?;
                    }
                }
                Some(FieldLayout { name, known_values, .. }) if !known_values.is_empty() => {
                    while !content.is_empty() {
                        meter::charge(10);
                        let value = decode_varint(&mut content).ok()? as i32;
                        if !known_values.contains(&value) {
                            let (message, field) = name.split_once('.')?;
                            let reason = format!("has the value {value} in {message}, {ADVICE}");
                            *unknown = Some(Violation::new(field, reason));
                            return None;
                        }
                    }
                }
                _ => {}
            }
        }
        Some(())
    }
}
