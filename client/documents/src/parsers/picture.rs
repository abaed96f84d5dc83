//! Decodes JPEG, PNG and WebP. Like the libraries of the models, it ignores transparency and colour profiles.

use std::io::Cursor;

use anyhow::{Context as _, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use image::codecs::jpeg::JpegEncoder;
use image::imageops::FilterType;
use image::{DynamicImage, ImageDecoder as _, ImageFormat, ImageReader};
use serde::{Deserialize, Serialize};

use super::ocr;
use crate::Document;

const PIXELS_MAX: u64 = 120_000_000;
/// A model reads the preview. With a smaller or coarser one, its vector departs from that of the file.
const PREVIEW_SHORT_SIDE: u32 = 384;
const PREVIEW_QUALITY: u8 = 90;
/// A small picture remains exact if it fits this size.
const LOSSLESS_BYTES_MAX: usize = 128 << 10;
/// Limits the scaled size of a long strip.
const SIDE_MAX: f64 = 4096.0;
const DAMAGED: &str = "the picture is damaged, or not JPEG, PNG or WebP";

/// The size in which a model reads a picture.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct PixelShape {
    /// The width and the height.
    pub size: [u32; 2],
    /// The result is the middle of the picture, scaled to this short side. `None`: all of it, stretched.
    pub short_side: Option<u32>,
    /// Otherwise, the filter is bilinear.
    pub is_bicubic: bool,
}

pub fn is_supported(file: &[u8]) -> bool {
    matches!(image::guess_format(file), Ok(ImageFormat::Jpeg | ImageFormat::Png | ImageFormat::WebP))
}

/// Returns the fields `preview`, `width`, `height` and `date`, and the text that OCR finds.
pub fn parse(file: &[u8]) -> anyhow::Result<Document> {
    let (picture, exif) = decode(file)?;
    let mut document = Document::default();
    document.set_field("width", picture.width().into());
    document.set_field("height", picture.height().into());
    document.set_source("", &exif.and_then(date).unwrap_or_default());
    document.fields.insert("preview".to_owned(), preview(&picture)?.into());
    drop(picture);
    if ocr::has_ocr() && !file.starts_with(b"RIFF") {
        match ocr::read(file) {
            Ok(text) => document.text = text,
            Err(error) => document.warnings.push(error.to_string()),
        }
    }
    Ok(document)
}

/// The text of the result contains the red, green and blue bytes of each pixel, as base64.
pub fn pixels(file: &[u8], shape: PixelShape) -> anyhow::Result<Document> {
    let PixelShape { size: [width, height], short_side, is_bicubic } = shape;
    let picture = decode(file)?.0;
    let [full_width, full_height] = short_side.map_or(shape.size, |side| scaled(&picture, side));
    let [full_width, full_height] = [full_width.max(width), full_height.max(height)];
    let filter = if is_bicubic { FilterType::CatmullRom } else { FilterType::Triangle };
    let picture = picture.resize_exact(full_width, full_height, filter);
    let middle = picture.crop_imm((full_width - width) / 2, (full_height - height) / 2, width, height);
    Ok(Document { text: BASE64_STANDARD.encode(middle.as_bytes()), ..Document::default() })
}

/// Returns the upright picture in RGB, and its EXIF data.
fn decode(file: &[u8]) -> anyhow::Result<(DynamicImage, Option<Vec<u8>>)> {
    let mut decoder =
        ImageReader::new(Cursor::new(file)).with_guessed_format()?.into_decoder().context(DAMAGED)?;
    let (width, height) = decoder.dimensions();
    let pixels = u64::from(width) * u64::from(height);
    ensure!(pixels <= PIXELS_MAX, "the picture has {width} x {height} pixels, the limit is {PIXELS_MAX}");
    ensure!(pixels > 0 && !is_cut_jpeg(file), DAMAGED);
    let exif = decoder.exif_metadata().unwrap_or_default();
    let exif = exif.map(|exif| exif.strip_prefix(b"Exif\0\0").unwrap_or(&exif).to_vec());
    let mut picture = DynamicImage::from(DynamicImage::from_decoder(decoder).context(DAMAGED)?.into_rgb8());
    if let Some(orientation) = exif.as_deref().and_then(image::metadata::Orientation::from_exif_chunk) {
        picture.apply_orientation(orientation);
    }
    Ok((picture, exif))
}

/// The decoder would fill the missing part with grey.
fn is_cut_jpeg(file: &[u8]) -> bool {
    let Some(mut rest) = file.strip_prefix(b"\xff\xd8") else { return false };
    // The segments before the scan can contain a whole thumbnail.
    while let &[0xff, 0xc0..=0xd9 | 0xdb..=0xfe, high, low, ..] = rest {
        rest = rest.get(2 + usize::from(u16::from_be_bytes([high, low]))..).unwrap_or_default();
    }
    !rest.array_windows().any(|marker| marker == b"\xff\xd9")
}

fn date(exif: Vec<u8>) -> Option<String> {
    let exif = exif::Reader::new().read_raw(exif).ok()?;
    let tags = [exif::Tag::DateTimeOriginal, exif::Tag::DateTime];
    tags.into_iter().find_map(|tag| Some(exif.get_field(tag, exif::In::PRIMARY)?.display_value().to_string()))
}

fn scaled(picture: &DynamicImage, short_side: u32) -> [u32; 2] {
    let short = f64::from(picture.width().min(picture.height()));
    [picture.width(), picture.height()]
        .map(|side| (f64::from(side) * f64::from(short_side) / short).min(SIDE_MAX) as u32)
}

fn preview(picture: &DynamicImage) -> anyhow::Result<String> {
    let [width, height] = scaled(picture, PREVIEW_SHORT_SIDE);
    let mut bytes = Vec::new();
    if picture.width() <= width && picture.height() <= height {
        picture.write_to(Cursor::new(&mut bytes), ImageFormat::Png)?;
    }
    let is_lossless = (1..=LOSSLESS_BYTES_MAX).contains(&bytes.len());
    if !is_lossless {
        bytes.clear();
        let encoder = JpegEncoder::new_with_quality(&mut bytes, PREVIEW_QUALITY);
        picture.resize_exact(width, height, FilterType::Lanczos3).write_with_encoder(encoder)?;
    }
    Ok(format!(
        "data:image/{};base64,{}",
        if is_lossless { "png" } else { "jpeg" },
        BASE64_STANDARD.encode(bytes)
    ))
}
