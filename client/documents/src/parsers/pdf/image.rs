//! Draws the images of a scanned page into one gray picture. A scanner can store a page as strips, or as a
//! background and a mask with the letters.

use anyhow::{Context as _, ensure};
use hayro_syntax::object::Stream;
use hayro_syntax::object::stream::ImageDecodeParams;

use super::geometry::{Matrix, area_around};

const PIXELS_MAX: f32 = 100e6;
/// 600 dpi.
const PIXELS_PER_POINT_MAX: f32 = 8.4;

pub enum PageImage<'a> {
    Object(Stream<'a>, Matrix),
    /// Its bytes belong to the operators, which do not remain.
    Inline(anyhow::Result<Raster>, Matrix),
}

impl PageImage<'_> {
    pub fn inline(image: &Stream, matrix: Matrix) -> Self {
        PageImage::Inline(Raster::decode(image), matrix)
    }

    fn matrix(&self) -> Matrix {
        let (PageImage::Object(_, matrix) | PageImage::Inline(_, matrix)) = self;
        *matrix
    }
}

/// One byte for each pixel, from the top.
pub struct Raster {
    width: usize,
    height: usize,
    pixels: Vec<u8>,
    /// Whether its black pixels are paint, and the others transparent.
    is_stencil: bool,
}

impl Raster {
    fn decode(image: &Stream) -> anyhow::Result<Raster> {
        let dict = image.dict();
        let [width, height] = size(image);
        ensure!(width as f32 * height as f32 <= PIXELS_MAX, "the image has more than {PIXELS_MAX} pixels");
        let bits = dict.get::<u8>("BitsPerComponent").or(dict.get("BPC"));
        let parameters = ImageDecodeParams { width, height, bpc: bits, ..ImageDecodeParams::default() };
        let decoded = image.decoded_image(&parameters).ok().context("the image is damaged")?;
        let (width, height, bits) = decoded.image_data.map_or((width, height, bits.unwrap_or(1)), |data| {
            (data.width, data.height, data.bits_per_component)
        });
        let [width, height, bits] = [width as usize, height as usize, usize::from(bits)];
        let row_bytes = decoded.data.len() / height.max(1);
        let components = (8 * row_bytes / (width * bits).max(1)).min(4);
        ensure!(components > 0 && width > 0 && matches!(bits, 1 | 2 | 4 | 8 | 16), "the image is damaged");
        let is_inverted = dict
            .get::<Vec<f32>>("Decode")
            .or(dict.get("D"))
            .is_some_and(|range| range.first() > range.get(1));
        let mut pixels = Vec::with_capacity(width * height);
        for row in decoded.data.chunks_exact(row_bytes).take(height) {
            let unused = 8 - bits.min(8);
            let level = |offset: usize| (row[offset / 8] << (offset % 8) >> unused) * (255 / (255 >> unused));
            let levels = (0..width).map(|x| {
                let parts = (0..components).map(|part| usize::from(level((x * components + part) * bits)));
                (parts.sum::<usize>() / components) as u8
            });
            pixels.extend(levels.map(|level| if is_inverted { !level } else { level }));
        }
        Ok(Raster {
            width,
            height,
            pixels,
            is_stencil: dict.get("ImageMask").or(dict.get("IM")) == Some(true),
        })
    }

    /// The point is in the square from 0 to 1.
    fn get(&self, [x, y]: [f32; 2]) -> u8 {
        let column = ((x * self.width as f32) as usize).min(self.width - 1);
        let row = (((1.0 - y) * self.height as f32) as usize).min(self.height - 1);
        self.pixels[row * self.width + column]
    }

    /// Palettes and inks can exchange black and white. Most of a page is paper.
    fn on_paper(mut self) -> Raster {
        if 2 * self.pixels.iter().filter(|pixel| **pixel < 128).count() > self.pixels.len() {
            self.pixels.iter_mut().for_each(|pixel| *pixel = !*pixel);
        }
        self
    }
}

fn size(image: &Stream) -> [u32; 2] {
    [("Width", "W"), ("Height", "H")]
        .map(|(key, short)| image.dict().get(key).or(image.dict().get(short)).unwrap_or(0))
}

fn mask<'a>(image: &Stream<'a>) -> Option<Stream<'a>> {
    image.dict().get("SMask").or_else(|| image.dict().get("Mask"))
}

/// Returns a portable graymap with the highest resolution of the images. `view` turns the page upright.
pub fn draw(images: Vec<PageImage>, view: Matrix) -> anyhow::Result<Vec<u8>> {
    let areas = images.iter().map(|image| view.after(image.matrix()).area());
    let [left, bottom, right, top] = area_around(areas.flat_map(|[a, b, c, d]| [[a, b], [c, d]]));
    let resolutions = images.iter().map(|image| {
        let width = match image {
            PageImage::Object(stream, _) => {
                size(stream)[0].max(mask(stream).map_or(0, |mask| size(&mask)[0])) as usize
            }
            PageImage::Inline(raster, _) => raster.as_ref().map_or(0, |raster| raster.width),
        };
        width as f32 / image.matrix().0[0].hypot(image.matrix().0[1])
    });
    let scale_max = PIXELS_PER_POINT_MAX.min((PIXELS_MAX / (right - left) / (top - bottom)).sqrt());
    let scale = resolutions.fold(0.0, f32::max).min(scale_max);
    let [width, height] =
        [right - left, top - bottom].map(|length| (length * scale).round().clamp(1.0, 30e3) as usize);
    let to_pixels = Matrix([scale, 0.0, 0.0, -scale, -left * scale, top * scale]).after(view);
    let mut canvas = vec![255; width * height];
    for image in images {
        let matrix = to_pixels.after(image.matrix());
        let (raster, mask) = match image {
            PageImage::Object(stream, _) => {
                (Raster::decode(&stream)?, mask(&stream).map(|mask| Raster::decode(&mask)).transpose()?)
            }
            PageImage::Inline(raster, _) => (raster?, None),
        };
        let raster = if mask.is_none() { raster.on_paper() } else { raster };
        let ([left, top, right, bottom], inverse) =
            (matrix.area().map(|edge| edge.round() as usize), matrix.inverse());
        for y in top..bottom.min(height) {
            for x in left..right.min(width) {
                let point = inverse.apply(x as f32 + 0.5, y as f32 + 0.5);
                let level = raster.get(point);
                let is_shown = mask.as_ref().is_none_or(|mask| (mask.get(point) < 128) == mask.is_stencil);
                if is_shown && !(raster.is_stencil && level > 0) {
                    canvas[y * width + x] = level;
                }
            }
        }
    }
    Ok([format!("P5\n{width} {height}\n255\n").into_bytes(), canvas].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strips_are_drawn_at_their_places() {
        let strip = |pixels: [u8; 6], matrix| {
            let raster = Raster { width: 3, height: 2, pixels: pixels.to_vec(), is_stencil: false };
            PageImage::Inline(Ok(raster), Matrix(matrix))
        };
        let upright = strip([0, 255, 255, 255, 255, 255], [3.0, 0.0, 0.0, 2.0, 0.0, 2.0]);
        let flipped = strip([255, 9, 255, 255, 255, 255], [3.0, 0.0, 0.0, -2.0, 0.0, 2.0]);
        let picture = draw(vec![flipped, upright], Matrix::default()).unwrap();
        let pixels = [[0, 255, 255], [255; 3], [255; 3], [255, 9, 255]];
        assert_eq!(picture, [b"P5\n3 4\n255\n", pixels.as_flattened()].concat());
    }
}
