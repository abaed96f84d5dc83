//! Interprets the operators of a page that select fonts, and that position and show text.

use std::collections::HashMap;
use std::rc::Rc;

use hayro_syntax::content::UntypedIter;
use hayro_syntax::object::{Dict, Name, Object};
use hayro_syntax::page::{Page, Resources};

use super::font::Font;
use super::layout::{PageLayout, Placement, TextLine};

/// Forms can contain themselves.
const FORM_DEPTH_MAX: usize = 8;

/// An affine transformation, in the order of the operator `cm`.
#[derive(Clone, Copy)]
struct Matrix([f32; 6]);

impl Default for Matrix {
    fn default() -> Matrix {
        Matrix([1.0, 0.0, 0.0, 1.0, 0.0, 0.0])
    }
}

impl Matrix {
    /// Returns the transformation that applies `inner` first.
    fn after(self, Matrix(inner): Matrix) -> Matrix {
        let [a, b, c, d, e, f] = self.0;
        let [g, h, i, j, x, y] = inner;
        Matrix([
            g * a + h * c,
            g * b + h * d,
            i * a + j * c,
            i * b + j * d,
            x * a + y * c + e,
            x * b + y * d + f,
        ])
    }

    fn moved(self, x: f32, y: f32) -> Matrix {
        self.after(Matrix([1.0, 0.0, 0.0, 1.0, x, y]))
    }
}

#[derive(Clone, Default)]
struct GraphicsState {
    page_matrix: Matrix,
    line_matrix: Matrix,
    /// The distance from the start of the line, in text space.
    offset: f32,
    font: Option<Rc<Font>>,
    font_size: f32,
    char_spacing: f32,
    word_spacing: f32,
    horizontal_scale: f32,
    leading: f32,
}

impl GraphicsState {
    fn start_line(&mut self, matrix: Matrix) {
        self.line_matrix = matrix;
        self.offset = 0.0;
    }

    fn next_line(&mut self) {
        self.start_line(self.line_matrix.moved(0.0, -self.leading));
    }
}

/// Reads the pages of one file.
#[derive(Default)]
pub struct Interpreter {
    /// By the source of the dictionary, because names differ between pages.
    fonts: HashMap<Vec<u8>, Rc<Font>>,
    layout: PageLayout,
    form_depth: usize,
}

impl Interpreter {
    pub fn read_page(&mut self, page: &Page) -> Vec<TextLine> {
        let state = GraphicsState { horizontal_scale: 1.0, ..GraphicsState::default() };
        self.run(page.operations(), page.resources(), state);
        std::mem::take(&mut self.layout).lines
    }

    fn run(&mut self, mut operations: UntypedIter, resources: &Resources, mut state: GraphicsState) {
        let mut saved_states = Vec::new();
        let mut fonts = HashMap::new();
        let mut numbers = Vec::new();
        while let Some(operation) = operations.next() {
            numbers.clear();
            let mut object = None;
            for operand in operation.operands() {
                match operand {
                    Object::Number(number) => numbers.push(number.as_f32()),
                    other => object = Some(other),
                }
            }
            match (&operation.operator[..], &numbers[..], object) {
                (b"q", ..) => saved_states.push(state.clone()),
                (b"Q", ..) => state = saved_states.pop().unwrap_or(state),
                (b"cm", &[a, b, c, d, e, f], _) => {
                    state.page_matrix = state.page_matrix.after(Matrix([a, b, c, d, e, f]));
                }
                (b"BT", ..) => state.start_line(Matrix::default()),
                (b"Tm", &[a, b, c, d, e, f], _) => state.start_line(Matrix([a, b, c, d, e, f])),
                (b"Td", &[x, y], _) => state.start_line(state.line_matrix.moved(x, y)),
                (b"TD", &[x, y], _) => {
                    state.leading = -y;
                    state.start_line(state.line_matrix.moved(x, y));
                }
                (b"T*", ..) => state.next_line(),
                (b"TL", &[leading], _) => state.leading = leading,
                (b"Tc", &[spacing], _) => state.char_spacing = spacing,
                (b"Tw", &[spacing], _) => state.word_spacing = spacing,
                (b"Tz", &[percent], _) => state.horizontal_scale = percent / 100.0,
                (b"Tf", &[size], Some(Object::Name(name))) => {
                    state.font =
                        fonts.entry(name.clone()).or_insert_with(|| self.font(name, resources)).clone();
                    state.font_size = size;
                }
                (b"Tj", _, Some(text)) => self.show(text, &mut state),
                (b"TJ", _, Some(Object::Array(elements))) => {
                    elements.iter::<Object>().for_each(|element| self.show(&element, &mut state));
                }
                (b"'" | b"\"", spacings, Some(text)) => {
                    if let &[word_spacing, char_spacing] = spacings {
                        state = GraphicsState { word_spacing, char_spacing, ..state };
                    }
                    state.next_line();
                    self.show(text, &mut state);
                }
                (b"Do", _, Some(Object::Name(name))) => self.run_form(name, resources, state.clone()),
                _ => {}
            }
        }
    }

    fn font(&mut self, name: &Name, resources: &Resources) -> Option<Rc<Font>> {
        let dict = resources.get_font(name)?;
        Some(self.fonts.entry(dict.data().to_vec()).or_insert_with(|| Rc::new(Font::new(&dict))).clone())
    }

    fn run_form(&mut self, name: &Name, resources: &Resources, mut state: GraphicsState) {
        if self.form_depth < FORM_DEPTH_MAX
            && let Some(form) = resources.get_x_object(name)
            && form.dict().get::<Name>("Subtype").is_some_and(|subtype| subtype.as_str() == "Form")
            && let Ok(content) = form.decoded()
        {
            let own_resources = form.dict().get::<Dict>("Resources").map(Resources::new);
            state.page_matrix =
                state.page_matrix.after(form.dict().get("Matrix").map(Matrix).unwrap_or_default());
            self.form_depth += 1;
            self.run(UntypedIter::new(&content), own_resources.as_ref().unwrap_or(resources), state);
            self.form_depth -= 1;
        }
    }

    /// Shows a string, or moves back by a number of thousandths of the font size.
    fn show(&mut self, element: &Object, state: &mut GraphicsState) {
        let scale = state.font_size * state.horizontal_scale;
        if let Object::Number(adjustment) = element {
            state.offset -= adjustment.as_f32() / 1_000.0 * scale;
        }
        let (Object::String(codes), Some(font)) = (element, &state.font) else { return };
        // Positions are measured along and across the baseline, so rotated text needs no special case.
        let Matrix([a, b, c, d, x, y]) = state.page_matrix.after(state.line_matrix);
        let unit = (a * a + b * b).sqrt().copysign(scale);
        let line_start = (x * a + y * b) / unit;
        let baseline = (y * a - x * b) / unit;
        let size = ((a * d - b * c) / unit * state.font_size * font.height).abs();
        font.decode(codes, |glyph| {
            let spacing = state.char_spacing + if glyph.has_word_spacing { state.word_spacing } else { 0.0 };
            let advance = glyph.width * scale + spacing * state.horizontal_scale;
            // Ghostscript uses narrowed spaces for kerning within words.
            let is_kerning = glyph.text == " " && spacing < 0.0 && advance * unit < 0.1 * size;
            if !is_kerning {
                let start = line_start + state.offset * unit;
                let end = start + glyph.width * scale * unit;
                self.layout.add(&glyph.text, Placement { start, end, baseline, size });
            }
            state.offset += advance;
        });
    }
}
