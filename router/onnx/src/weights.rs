//! The steps whose weights are in safetensors files: static embeddings, and dense layers.

use flotilla_models::Error;
use half::{bf16, f16};
use ring::digest::Context;
use safetensors::{Dtype, SafeTensors};
use serde_json::Value;

use crate::failure::OrFaulty;
use crate::files::ModelFiles;

/// The numbers of a tensor, row by row.
struct Matrix {
    values: Vec<f32>,
    columns: usize,
}

/// Returns the tensors with these names from the weights in `folder`, which is empty or ends with `/`.
fn read<const N: usize>(
    files: &ModelFiles,
    folder: &str,
    names: [&str; N],
    hash: &mut Context,
) -> Result<[Option<Matrix>; N], Error> {
    fn convert<const N: usize>(bytes: &[u8], value: impl Fn([u8; N]) -> f32) -> Vec<f32> {
        bytes.as_chunks().0.iter().map(|bytes| value(*bytes)).collect()
    }
    let file = format!("{folder}model.safetensors");
    let context = format!("cannot load `{file}`");
    let bytes = files.read(&file)?;
    hash.update(&bytes);
    let mut matrices = [const { None }; N];
    for (name, tensor) in SafeTensors::deserialize(&bytes).or_faulty(&context)?.iter() {
        let position = names.iter().position(|known| *known == name);
        let position = position.ok_or(format!("the tensor `{name}` is not supported")).or_faulty(&context)?;
        let data = tensor.data();
        let values = match tensor.dtype() {
            Dtype::F32 => convert(data, f32::from_le_bytes),
            Dtype::F64 => convert(data, |bytes| f64::from_le_bytes(bytes) as f32),
            Dtype::F16 => convert(data, |bytes| f16::from_le_bytes(bytes).into()),
            Dtype::BF16 => convert(data, |bytes| bf16::from_le_bytes(bytes).into()),
            Dtype::I8 => convert(data, |bytes| i8::from_le_bytes(bytes).into()),
            Dtype::I32 => convert(data, |bytes| i32::from_le_bytes(bytes) as f32),
            Dtype::I64 => convert(data, |bytes| i64::from_le_bytes(bytes) as f32),
            other => return Err(format!("the type {other:?} is not supported")).or_faulty(&context),
        };
        matrices[position] =
            Some(Matrix { values, columns: tensor.shape().last().map_or(1, |len| 1.max(*len)) });
    }
    Ok(matrices)
}

/// A static model, which has one vector for each token.
pub(crate) struct TokenTable {
    vectors: Matrix,
    /// The row of each token, if tokens share rows.
    rows: Option<Matrix>,
    weights: Option<Matrix>,
}

impl TokenTable {
    pub fn load(files: &ModelFiles, folder: &str, hash: &mut Context) -> Result<TokenTable, Error> {
        let [first, second, rows, weights] =
            read(files, folder, ["embeddings", "embedding.weight", "mapping", "weights"], hash)?;
        let vectors = first.or(second).ok_or("has no tensor `embeddings`").or_faulty("model.safetensors")?;
        Ok(TokenTable { vectors, rows, weights })
    }

    /// Returns the mean of the vectors. All texts without a known token have one vector, which is not zero.
    pub fn mean(&self, tokens: &[u32]) -> Result<Vec<f32>, Error> {
        let Matrix { values, columns } = &self.vectors;
        let find = |token: usize| {
            let row =
                self.rows.as_ref().map_or(Some(token), |rows| Some(*rows.values.get(token)? as usize))?;
            let weight = self.weights.as_ref().map_or(Some(&1.0), |weights| weights.values.get(token))?;
            Some((values.chunks_exact(*columns).nth(row)?, weight / tokens.len() as f32))
        };
        let mut mean = vec![0.0; *columns];
        for token in tokens {
            let (vector, weight) =
                find(*token as usize).ok_or(token).or_faulty("has no vector for the token")?;
            mean.iter_mut().zip(vector).for_each(|(sum, value)| *sum += weight * value);
        }
        if mean.iter().all(|value| *value == 0.0) {
            mean.fill(1e-3);
        }
        Ok(mean)
    }
}

/// The module `Dense` of sentence-transformers.
pub(crate) struct DenseLayer {
    weights: Matrix,
    biases: Vec<f32>,
    activation: fn(f32) -> f32,
}

impl DenseLayer {
    pub fn load(files: &ModelFiles, folder: &str, hash: &mut Context) -> Result<DenseLayer, Error> {
        let context = "its module `Dense` is not supported";
        let config: Value = files.json(&format!("{folder}config.json"))?;
        let name = config["activation_function"].as_str().unwrap_or("Tanh");
        hash.update(name.as_bytes());
        let activation: fn(f32) -> f32 = match name.rsplit('.').next() {
            Some("Identity") => |value| value,
            Some("Tanh") => f32::tanh,
            Some("ReLU") => |value| value.max(0.0),
            _ => return Err(format!("the activation is `{name}`")).or_faulty(context),
        };
        let mut ends =
            ["module_input_name", "module_output_name"].iter().filter_map(|key| config[key].as_str());
        if config["use_residual"] == true || ends.any(|name| name != "sentence_embedding") {
            return Err("it has a residual, or does not change the vector of the text").or_faulty(context);
        }
        let [weights, biases] = read(files, folder, ["linear.weight", "linear.bias"], hash)?;
        let weights = weights.ok_or("it has no weights").or_faulty(context)?;
        Ok(DenseLayer { weights, biases: biases.map_or_default(|biases| biases.values), activation })
    }

    pub fn apply(&self, input: Vec<f32>) -> Result<Vec<f32>, Error> {
        if input.len() != self.weights.columns {
            return Err(Error::Faulty(format!("its module `Dense` does not accept {} values", input.len())));
        }
        let outputs = self.weights.values.chunks_exact(input.len()).enumerate().map(|(index, row)| {
            let sum: f32 = row.iter().zip(&input).map(|(weight, value)| weight * value).sum();
            (self.activation)(sum + self.biases.get(index).unwrap_or(&0.0))
        });
        Ok(outputs.collect())
    }
}
