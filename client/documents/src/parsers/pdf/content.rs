//! Interprets the operators of a page. It collects the visible glyphs, the rules and the images.
//!
//! Text is hidden if it is outside of the page or clipped, in a layer that is off, in the color of its
//! background, under an opaque rectangle or a thick line, or transparent. The last kind counts as visible on
//! an image, because OCR stores its result so.

use std::collections::HashMap;
use std::f32::consts::FRAC_PI_2;
use std::mem::take;
use std::rc::Rc;

use hayro_syntax::content::UntypedIter;
use hayro_syntax::object::{self, Array, Dict, Name, Object, ObjectIdentifier, Stream};
use hayro_syntax::page::{Page, Resources};

use super::font::{Font, clean};
use super::geometry::{Area, Matrix, area_around, contains, intersection, is_empty};
use super::image::PageImage;
use super::lines::{Glyph, PageContent, Rule};
use crate::parsers::color::{BLACK, Rgb, WHITE, look_equal};
use crate::parsers::markdown_writer::Style;

/// A filled rectangle of up to this many points in one direction is a rule.
const RULE_WIDTH_MAX: f32 = 2.5;
/// A drawing can have millions of lines, which would make the search for tables slow.
const RULES_MAX: usize = 5_000;
/// A smaller image contains no line of text.
const IMAGE_POINTS_MIN: f32 = 2_000.0;
/// Forms can contain themselves.
const FORM_DEPTH_MAX: usize = 8;

/// The content of a page besides its text.
#[derive(Default)]
pub struct PageGraphics<'a> {
    pub images: Vec<PageImage<'a>>,
    /// Whether the images cover most of the page.
    pub covers_page: bool,
    /// Letters can be converted to curves.
    pub has_curves: bool,
    image_areas: Vec<Area>,
    /// The areas that may not be white.
    painted: Vec<Area>,
    /// The areas of one color.
    boxes: Vec<(Area, Option<Rgb>)>,
}

#[derive(Clone, Default)]
struct GraphicsState {
    /// `None` if the color is unknown.
    fill: Option<Rgb>,
    has_pattern: bool,
    stroke: Option<Rgb>,
    line_width: f32,
    /// Whether a line extends beyond its ends.
    has_caps: bool,
    is_stroke_transparent: bool,
    opacity: f32,
    has_blend_mode: bool,
    has_mask: bool,
    /// Whether a filled rectangle may leave something below it visible, because of the clipping path or its
    /// form.
    may_blend: bool,
    /// Contains the clipping path.
    clip: Area,
    rendering_mode: u8,
    rise: f32,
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
    fn blends(&self) -> bool {
        self.may_blend || self.has_mask || self.has_blend_mode || self.opacity < 1.0
    }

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
pub struct Interpreter<'a> {
    /// By the source of the dictionary, because names differ between pages.
    fonts: HashMap<Vec<u8>, Rc<Font>>,
    hidden_layers: Vec<ObjectIdentifier>,
    page_area: Area,
    /// The number of glyphs for each quarter turn of their line.
    directions: [usize; 4],
    content: PageContent,
    graphics: PageGraphics<'a>,
    /// The points of the current path, and whether a straight line leads to each.
    path: Vec<([f32; 2], bool)>,
    marked: Vec<MarkedContent>,
    form_depth: usize,
}

struct MarkedContent {
    is_hidden: bool,
    /// The text that replaces the glyphs from this position on.
    replacement: Option<(String, usize)>,
}

impl<'a> Interpreter<'a> {
    pub fn new(catalog: &Dict) -> Interpreter<'a> {
        let off = catalog
            .get::<Dict>("OCProperties")
            .and_then(|layers| layers.get::<Dict>("D")?.get::<Array>("OFF"));
        let hidden_layers =
            off.iter().flat_map(Array::iter::<Dict>).filter_map(|layer| layer.obj_id()).collect();
        Interpreter { hidden_layers, ..Interpreter::default() }
    }

    pub fn read_page(&mut self, page: &'a Page<'a>) -> (PageContent, PageGraphics<'a>) {
        let area = page.intersected_crop_box();
        self.page_area = [area.x0, area.y0, area.x1, area.y1].map(|edge| edge as f32);
        self.marked.clear();
        let state = GraphicsState {
            fill: Some(BLACK),
            stroke: Some(BLACK),
            horizontal_scale: 1.0,
            opacity: 1.0,
            clip: self.page_area,
            ..GraphicsState::default()
        };
        self.run(page.operations(), page.resources(), state.clone());
        for annotation in page.raw().get::<Array>("Annots").iter().flat_map(Array::iter::<Dict>) {
            self.draw_annotation(&annotation, &state);
        }
        let size = |[left, bottom, right, top]: Area| (right - left) * (top - bottom);
        let covered: f32 = self.graphics.image_areas.iter().copied().map(size).sum();
        self.graphics.covers_page = covered > 0.6 * size(self.page_area);
        let mut content = take(&mut self.content);
        let directions = take(&mut self.directions);
        let turns = (0..4).rev().max_by_key(|turns| directions[*turns]).unwrap_or(0);
        (0..turns).for_each(|_| content.turn_rules());
        // OCR can write its text before it places the image.
        let is_on_image = |glyph: &Glyph| {
            self.graphics.covers_page
                || self.graphics.image_areas.iter().any(|area| contains(*area, glyph.center, 2.0))
        };
        content.glyphs.retain(|glyph| !glyph.is_covered && (!glyph.is_invisible || is_on_image(glyph)));
        content.restore_leaders();
        (content, take(&mut self.graphics))
    }

    fn run(&mut self, mut operations: UntypedIter, resources: &Resources<'a>, mut state: GraphicsState) {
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
                (b"Ts", &[rise], _) => state.rise = rise,
                (b"Tr", &[mode], _) => state.rendering_mode = mode as u8,
                (b"g" | b"rg" | b"k" | b"cs" | b"sc" | b"scn", numbers, name) => {
                    // A single component can also be an amount of ink.
                    state.fill =
                        to_rgb(numbers).filter(|_| numbers.len() > 1 || &operation.operator[..] == b"g");
                    state.has_pattern = name.is_some() && numbers.is_empty();
                }
                (b"G" | b"RG" | b"K" | b"CS" | b"SC" | b"SCN", numbers, _) => state.stroke = to_rgb(numbers),
                (b"w", &[width], _) => state.line_width = width,
                (b"J", &[cap], _) => state.has_caps = cap > 0.0,
                (b"gs", _, Some(Object::Name(name))) => {
                    let changes = resources.get_ext_g_state(name).unwrap_or_default();
                    state.opacity = changes.get("ca").unwrap_or(state.opacity);
                    state.line_width = changes.get("LW").unwrap_or(state.line_width);
                    state.is_stroke_transparent =
                        changes.get::<f32>("CA").map_or(state.is_stroke_transparent, |own| own < 1.0);
                    let mode = changes.get::<Name>("BM");
                    state.has_blend_mode =
                        mode.map_or(state.has_blend_mode, |mode| mode.as_str() != "Normal");
                    if changes.contains_key("SMask") {
                        state.has_mask = changes.get::<Dict>("SMask").is_some();
                    }
                    // Letters in a mask show the colors that follow.
                    if let Some(mask) = changes.get::<Dict>("SMask").and_then(|mask| mask.get("G")) {
                        let painted = std::mem::replace(&mut self.graphics.painted, vec![state.clip]);
                        let images = take(&mut self.graphics.images);
                        self.graphics.boxes.clear();
                        self.run_object(mask, resources, state.clone());
                        (self.graphics.painted, self.graphics.images) = (painted, images);
                    }
                }
                (b"W" | b"W*", ..) => {
                    state.may_blend |= rectangle(&self.path).is_none();
                    state.clip =
                        intersection(state.clip, area_around(self.path.iter().map(|(point, _)| *point)));
                }
                (b"Do", _, Some(Object::Name(name))) => {
                    resources
                        .get_x_object(name)
                        .into_iter()
                        .for_each(|form| self.run_object(form, resources, state.clone()));
                }
                (b"BI", _, Some(Object::Stream(image))) => {
                    if self.add_image_area(state.page_matrix) {
                        self.graphics.images.push(PageImage::inline(image, state.page_matrix));
                    }
                }
                (b"sh", ..) => {
                    self.graphics.painted.push(state.clip);
                    self.graphics.boxes.clear();
                }
                (b"BMC" | b"BDC", _, properties) => self.start_marked_content(properties, resources),
                (b"EMC", ..) => self.end_marked_content(),
                (operator, numbers, _) => self.build_path(operator, numbers, &state),
            }
        }
    }

    fn build_path(&mut self, operator: &[u8], numbers: &[f32], state: &GraphicsState) {
        let matrix = state.page_matrix;
        match (operator, numbers) {
            (b"m" | b"l" | b"c" | b"v" | b"y", &[.., x, y]) => {
                self.graphics.has_curves |= numbers.len() > 2;
                self.path.push((matrix.apply(x, y), operator == b"l"));
            }
            (b"re", &[x, y, width, height]) => {
                let corners = [(x, y), (x + width, y), (x + width, y + height), (x, y + height), (x, y)];
                self.path.extend(
                    corners.iter().enumerate().map(|(index, (x, y))| (matrix.apply(*x, *y), index > 0)),
                );
            }
            (b"n", _) => self.path.clear(),
            (b"S" | b"s" | b"B" | b"B*" | b"b" | b"b*" | b"f" | b"F" | b"f*", _) => {
                let is_stroked = !operator[0].eq_ignore_ascii_case(&b'f');
                let is_in_hidden_layer = self.marked.last().is_some_and(|marked| marked.is_hidden);
                let path = take(&mut self.path);
                let area = intersection(state.clip, area_around(path.iter().map(|(point, _)| *point)));
                let is_filled = !operator[0].eq_ignore_ascii_case(&b's');
                let color = if is_filled { state.fill } else { state.stroke };
                self.graphics
                    .boxes
                    .retain(|(other, own)| *own == color || is_empty(intersection(*other, area)));
                // A further rectangle within the first one can be a hole.
                let parts: Option<Vec<Area>> =
                    path.chunk_by(|_, (_, is_line)| *is_line).map(rectangle).collect();
                let parts =
                    parts.filter(|all| all.iter().skip(1).all(|own| is_empty(intersection(all[0], *own))));
                if is_filled && !(state.blends() || state.has_pattern || is_in_hidden_layer) {
                    for part in parts.into_iter().flatten() {
                        self.cover(intersection(state.clip, part), state.fill);
                    }
                }
                if is_stroked && !(state.blends() || state.is_stroke_transparent || is_in_hidden_layer) {
                    for pair in path.windows(2).filter(|pair| pair[1].1) {
                        self.cover_line([pair[0].0, pair[1].0], state);
                    }
                }
                if is_stroked || !look_equal(state.fill, Some(WHITE)) {
                    self.graphics.painted.push(area_around(path.iter().map(|(point, _)| *point)));
                }
                let shapes = path.chunk_by(|_, (_, is_line)| *is_line);
                for shape in shapes {
                    let edges = shape.windows(2).filter(|_| is_stroked);
                    for points in edges.chain((!is_stroked).then_some(shape)) {
                        self.add_rule(area_around(points.iter().map(|(point, _)| *point)));
                    }
                }
            }
            _ => {}
        }
    }

    /// Marks the glyphs below an opaque area.
    fn cover(&mut self, area: Area, color: Option<Rgb>) {
        if (area[2] - area[0]).min(area[3] - area[1]) > RULE_WIDTH_MAX
            && self.graphics.painted.len() < RULES_MAX
        {
            // Marked content still needs their positions in the list.
            for glyph in &mut self.content.glyphs {
                glyph.is_covered |= !glyph.is_invisible && contains(area, glyph.center, -0.2 * glyph.size);
            }
            self.graphics.boxes.push((area, color));
        }
    }

    /// Marks the glyphs below a thick line that is about horizontal or vertical.
    fn cover_line(&mut self, ends: [[f32; 2]; 2], state: &GraphicsState) {
        let Matrix([a, b, c, d, ..]) = state.page_matrix;
        let radius = state.line_width * (a * d - b * c).abs().sqrt() / 2.0;
        let [left, bottom, right, top] = area_around(ends.into_iter());
        let [x, y] = [right - left, top - bottom]
            .map(|length| if state.has_caps || length < radius { radius } else { 0.0 });
        if radius > RULE_WIDTH_MAX && (right - left).min(top - bottom) < radius {
            let area = intersection(state.clip, [left - x, bottom - y, right + x, top + y]);
            self.cover(area, state.stroke);
            self.graphics.painted.push(area);
        }
    }

    /// Covers the text below the boxes, black highlights and strokes that someone has drawn onto the page.
    fn draw_annotation(&mut self, annotation: &Dict, state: &GraphicsState) {
        if annotation.get::<u32>("F").unwrap_or(0) & super::HIDDEN != 0
            || annotation.get::<f32>("CA").unwrap_or(1.0) < 1.0
        {
            return;
        }
        let numbers = |key| annotation.get::<Vec<f32>>(key).unwrap_or_default();
        let corners = |numbers: &[f32]| area_around(numbers.as_chunks().0.iter().copied());
        match annotation.get::<Name>("Subtype").as_ref().map(Name::as_str) {
            Some("Square") if !numbers("IC").is_empty() => self.cover(corners(&numbers("Rect")), None),
            Some("Highlight") if look_equal(to_rgb(&numbers("C")), Some(BLACK)) => {
                numbers("QuadPoints").chunks(8).for_each(|line| self.cover(corners(line), None));
            }
            Some("Ink" | "Line") => {
                let line_width =
                    annotation.get::<Dict>("BS").and_then(|border| border.get("W")).unwrap_or(1.0);
                let state = GraphicsState { line_width, has_caps: true, ..state.clone() };
                for stroke in annotation.get::<Vec<Vec<f32>>>("InkList").unwrap_or(vec![numbers("L")]) {
                    stroke
                        .as_chunks()
                        .0
                        .windows(2)
                        .for_each(|pair| self.cover_line([pair[0], pair[1]], &state));
                }
            }
            _ => {}
        }
    }

    fn add_rule(&mut self, [left, bottom, right, top]: Area) {
        let (rules, rule) = match (right - left <= RULE_WIDTH_MAX, top - bottom <= RULE_WIDTH_MAX) {
            (false, true) => (
                &mut self.content.horizontal_rules,
                Rule { start: left, end: right, at: bottom.midpoint(top) },
            ),
            (true, false) => {
                (&mut self.content.vertical_rules, Rule { start: bottom, end: top, at: left.midpoint(right) })
            }
            _ => return,
        };
        rules.extend((rules.len() < RULES_MAX).then_some(rule));
    }

    /// Returns whether the image is large enough for text.
    fn add_image_area(&mut self, matrix: Matrix) -> bool {
        let area = matrix.area();
        self.graphics.painted.push(area);
        self.graphics.boxes.clear();
        self.graphics.image_areas.push(area);
        (area[2] - area[0]) * (area[3] - area[1]) >= IMAGE_POINTS_MIN
    }

    fn is_hidden_layer(&self, layer: &Dict) -> bool {
        let member = layer.get::<Dict>("OCGs").and_then(|group| group.obj_id());
        member.or(layer.obj_id()).is_some_and(|id| self.hidden_layers.contains(&id))
    }

    fn start_marked_content(&mut self, properties: Option<&Object>, resources: &Resources) {
        let properties = match properties {
            Some(Object::Dict(properties)) => properties.clone(),
            Some(Object::Name(name)) => resources.properties.get(name).unwrap_or_default(),
            _ => Dict::default(),
        };
        let text =
            properties.get::<object::String>("ActualText").map(|text| clean(&super::decode_text(&text)));
        self.marked.push(MarkedContent {
            is_hidden: self.marked.last().is_some_and(|outer| outer.is_hidden)
                || self.is_hidden_layer(&properties),
            replacement: text
                .filter(|text| !text.contains(char::REPLACEMENT_CHARACTER))
                .map(|text| (text, self.content.glyphs.len())),
        });
    }

    fn end_marked_content(&mut self) {
        let Some((text, first)) = self.marked.pop().and_then(|marked| marked.replacement) else { return };
        let replaced = self.content.glyphs.split_off(first.min(self.content.glyphs.len()));
        // In some scripts, the first glyph of a syllable can be a mark above the line.
        if let Some(widest) = replaced.iter().max_by(|a, b| (a.end - a.start).total_cmp(&(b.end - b.start))) {
            let [start, _, end, _] =
                area_around(replaced.iter().flat_map(|glyph| [[glyph.start, 0.0], [glyph.end, 0.0]]));
            let text = self.content.store(&text);
            self.content.glyphs.push(Glyph { text, start, end, ..widest.clone() });
        }
    }

    fn font(&mut self, name: &Name, resources: &Resources) -> Option<Rc<Font>> {
        let dict = resources.get_font(name)?;
        Some(self.fonts.entry(dict.data().to_vec()).or_insert_with(|| Rc::new(Font::new(&dict))).clone())
    }

    fn run_object(&mut self, form: Stream<'a>, resources: &Resources<'a>, mut state: GraphicsState) {
        let is_in_hidden_layer = self.marked.last().is_some_and(|marked| marked.is_hidden);
        if is_in_hidden_layer || form.dict().get("OC").is_some_and(|layer| self.is_hidden_layer(&layer)) {
            return;
        }
        if form.dict().get::<Name>("Subtype").is_some_and(|subtype| subtype.as_str() == "Image") {
            if self.add_image_area(state.page_matrix) {
                self.graphics.images.push(PageImage::Object(form, state.page_matrix));
            }
        } else if self.form_depth < FORM_DEPTH_MAX
            && let Ok(content) = form.decoded()
        {
            let own_resources = form.dict().get::<Dict>("Resources").map(Resources::new);
            state.page_matrix =
                state.page_matrix.after(form.dict().get("Matrix").map(Matrix).unwrap_or_default());
            if let Some([a, b, c, d]) = form.dict().get::<Area>("BBox") {
                let corners = Matrix([c - a, 0.0, 0.0, d - b, a, b]);
                state.clip = intersection(state.clip, state.page_matrix.after(corners).area());
            }
            state.may_blend = state.blends();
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
        let turns = ((b / unit).atan2(a / unit) / FRAC_PI_2 + 4.5) as usize % 4;
        let line_start = (x * a + y * b) / unit;
        let baseline = (y * a - x * b) / unit + state.rise * (a * d - b * c) / unit;
        let size = ((a * d - b * c) / unit * state.font_size * font.height).abs();
        let is_in_hidden_layer = self.marked.last().is_some_and(|marked| marked.is_hidden);
        font.decode(codes, |glyph| {
            let spacing = state.char_spacing + if glyph.has_word_spacing { state.word_spacing } else { 0.0 };
            let advance = glyph.width * scale + spacing * state.horizontal_scale;
            // Ghostscript uses narrowed spaces for kerning within words.
            let is_kerning = glyph.text == " " && spacing < 0.0 && advance * unit < 0.1 * size;
            let point = [x + state.offset * a, y + state.offset * b];
            let is_filled_white = look_equal(state.fill, Some(WHITE)) && state.rendering_mode == 0;
            let is_hidden = is_in_hidden_layer
                || !contains(state.clip, point, size)
                || state.rendering_mode == 0
                    && self.graphics.boxes.iter().any(|(area, color)| {
                        look_equal(state.fill, *color)
                            && contains(*area, [point[0] + 0.3 * size, point[1] + 0.3 * size], -0.2 * size)
                    })
                || is_filled_white
                    && !self.graphics.painted.iter().rev().any(|area| contains(*area, point, size / 2.0));
            if !is_kerning && !is_hidden {
                let start = line_start + state.offset * unit;
                let end = start + glyph.width * scale * unit;
                let text = self.content.store(&glyph.text);
                let is_invisible = matches!((state.rendering_mode, state.opacity), (3 | 7, _) | (0, 0.0));
                let [along, across] =
                    [0.5 * glyph.width * scale, 0.3 * state.font_size * font.height + state.rise];
                let center = [point[0] + along * a + across * c, point[1] + along * b + across * d];
                self.directions[turns] += 1;
                let style = Style { script: glyph.script, is_struck: false };
                self.content.glyphs.push(Glyph {
                    text,
                    start,
                    end,
                    baseline,
                    size,
                    style,
                    is_invisible,
                    center,
                    is_covered: false,
                });
            }
            state.offset += advance;
        });
    }
}

/// Converts gray, RGB or CMYK.
fn to_rgb(components: &[f32]) -> Option<Rgb> {
    let levels = match *components {
        [gray] => [gray; 3],
        [red, green, blue] => [red, green, blue],
        [cyan, magenta, yellow, black] => [cyan, magenta, yellow].map(|ink| (1.0 - ink) * (1.0 - black)),
        _ => return None,
    };
    Some(levels.map(|level| (255.0 * level) as u8))
}

/// Returns the area of a path that is an upright rectangle.
fn rectangle(path: &[([f32; 2], bool)]) -> Option<Area> {
    let is_straight =
        |pair: &[([f32; 2], bool)]| pair[1].1 && (0..2).any(|axis| pair[0].0[axis] == pair[1].0[axis]);
    (matches!(path.len(), 4 | 5) && path.windows(2).all(is_straight))
        .then(|| area_around(path.iter().map(|(point, _)| *point)))
}
