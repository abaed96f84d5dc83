//! Decides whether a reader can see a text on its background. An unknown color hides nothing.

pub type Rgb = [u8; 3];

pub const BLACK: Rgb = [0; 3];
pub const WHITE: Rgb = [255; 3];
/// Colors look equal if no channel differs by more.
const DIFFERENCE_MAX: u8 = 16;

pub fn look_equal(a: Option<Rgb>, b: Option<Rgb>) -> bool {
    a.zip(b).is_some_and(|(a, b)| (0..3).all(|channel| a[channel].abs_diff(b[channel]) <= DIFFERENCE_MAX))
}

/// Parses a name, or hexadecimal digits with an optional `#`.
pub fn parse(text: &str) -> Option<Rgb> {
    match cssparser::color::parse_hash_color(text.trim_start_matches('#').as_bytes()) {
        Ok((red, green, blue, opacity)) => (opacity == 1.0).then_some([red, green, blue]),
        Err(()) => cssparser::color::parse_named_color(text).ok().map(Rgb::from),
    }
}
