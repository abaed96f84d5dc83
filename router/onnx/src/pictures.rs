//! Prepares the input of a model for pictures, as its `preprocessor_config.json` describes.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flotilla_models::Error;
use rten::Value;
use serde_json::Value as Json;

use crate::failure::OrFaulty;
use crate::files::ModelFiles;
use crate::options::{PictureDecoder, PictureShape};

pub(crate) const PREPROCESSOR_FILE: &str = "preprocessor_config.json";
const SIDE_MAX: u64 = 1024;

pub(crate) struct Preprocessor {
    shape: PictureShape,
    /// The factor and the offset of each colour.
    scales: [(f32, f32); 3],
    decoder: PictureDecoder,
}

impl Preprocessor {
    pub fn read(files: &ModelFiles, decoder: PictureDecoder) -> Result<Preprocessor, Error> {
        let config: Json = serde_json::from_slice(&files.read(PREPROCESSOR_FILE)?).unwrap_or_default();
        let preprocessor = Preprocessor::of(&config, decoder);
        preprocessor
            .ok_or("the size, filter, mean or deviation is not supported")
            .or_faulty(PREPROCESSOR_FILE)
    }

    fn of(config: &Json, decoder: PictureDecoder) -> Option<Preprocessor> {
        // Older files have one number.
        let side = |size: &str, name: &str| {
            let pixels = config[size][name].as_u64().or(config[size].as_u64())?;
            (1..=SIDE_MAX).contains(&pixels).then_some(pixels as u32)
        };
        let short_side = side("size", "shortest_edge");
        let is_cropped = config["do_center_crop"] == true;
        let size = if is_cropped { "crop_size" } else { "size" };
        let [width, height] = [side(size, "width")?, side(size, "height")?];
        let filter = config["resample"].as_u64().unwrap_or(3);
        let fits = short_side.map_or(!is_cropped, |short| is_cropped && short >= width.max(height));
        if !fits || config["do_resize"] == false || !matches!(filter, 2 | 3) {
            return None;
        }
        let factor = config["rescale_factor"].as_f64().unwrap_or(1.0 / 255.0);
        let factor = if config["do_rescale"] == false { 1.0 } else { factor };
        let mut scales = [(factor as f32, 0.0); 3];
        for (colour, scale) in scales.iter_mut().enumerate().filter(|_| config["do_normalize"] != false) {
            let deviation = config["image_std"][colour].as_f64()?;
            *scale =
                ((factor / deviation) as f32, (-config["image_mean"][colour].as_f64()? / deviation) as f32);
        }
        let shape = PictureShape { width, height, short_side, is_bicubic: filter == 3 };
        Some(Preprocessor { shape, scales, decoder })
    }

    /// Returns the pixels of a data URL, or without one those of a black picture.
    pub fn pixels(&self, url: Option<&str>) -> Result<Value, Error> {
        let [width, height] = [self.shape.width as usize, self.shape.height as usize];
        let bytes = match url.and_then(|url| url.split_once(',')) {
            Some((_, data)) => {
                let file = BASE64_STANDARD.decode(data);
                let file = file.map_err(|_| Error::Rejected("the picture is not valid base64".into()))?;
                (self.decoder)(&file, self.shape)?
            }
            None => vec![0; 3 * width * height],
        };
        let values = self.scales.iter().enumerate().flat_map(|(colour, (factor, offset))| {
            bytes.iter().skip(colour).step_by(3).map(move |byte| f32::from(*byte) * factor + offset)
        });
        Value::from_shape([1, 3, height, width], values.collect::<Vec<_>>()).or_faulty("invalid pixels")
    }
}
