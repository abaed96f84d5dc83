//! A loaded model: its tokenizer, its weights, and the steps that follow them.

use std::sync::Arc;

use flotilla_models::{Error, ModelDescription, Output, QUANTIZED_PREFIX, is_picture};
use ring::digest::{Context, SHA256};
use rten::{NodeId, ThreadPool};

use crate::failure::OrFaulty;
use crate::files::{Kind, ModelFiles};
use crate::graph::{Graph, PIXELS_INPUT};
use crate::options::{LocalModel, PictureDecoder};
use crate::pictures::{PREPROCESSOR_FILE, Preprocessor};
use crate::settings::{Pooling, Settings, Task};
use crate::tokenizer::{Sequence, Tokenizer};
use crate::weights::{DenseLayer, TokenTable};

/// Larger batches are no faster, and delay other calls.
const BATCH_TOKENS_MAX: usize = 256;
/// A batch with more tokens runs in steps, so that it can stop. Each step must be planned again.
const SINGLE_STEP_TOKENS_MAX: usize = 48;
const IDENTITY_BYTES: usize = 16;
const PROBE_TEXT: &str = "Seven small boats left the harbour before sunrise.";
const TOKEN_OUTPUTS: [&str; 2] = ["last_hidden_state", "token_embeddings"];
const TEXT_OUTPUT: &str = "sentence_embedding";

pub(crate) struct Encoder {
    pub tokenizer: Tokenizer,
    pub settings: Settings,
    texts: TextWeights,
    /// They follow the pooling.
    layers: Vec<DenseLayer>,
    /// The graph for pictures, and its output.
    pictures: Option<(Preprocessor, Graph, NodeId)>,
    identity: String,
    dims: usize,
    /// Whether the results in a batch equal those of single texts.
    is_batchable: bool,
}

enum TextWeights {
    Static(TokenTable),
    /// With its output.
    Graph(Graph, NodeId),
}

impl Encoder {
    /// Downloads, loads and tests a model. It blocks the thread meanwhile.
    pub fn load(
        files: &ModelFiles,
        model: &LocalModel,
        is_quantized: bool,
        decoder: PictureDecoder,
    ) -> Result<Encoder, Error> {
        // The checks of the small files precede the download of the weights.
        let kind = Kind::read(files)?;
        let graph_name = files.graph(model.file.as_deref(), &kind, is_quantized)?;
        let settings = Settings::read(files, model, kind)?;
        let folder = if let Kind::Static { folder, .. } = &settings.kind { folder.as_str() } else { "" };
        let tokenizer_json = files.read(&format!("{folder}tokenizer.json"))?;
        let tokenizer = Tokenizer::new(&tokenizer_json, &settings)?;

        // Collections store the hash, so its input must never change. It includes the settings that affect
        // vectors and are not in the description.
        let mut hash = Context::new(&SHA256);
        let is_normalized = matches!(settings.task, Task::Embed { is_normalized: true, .. });
        hash.update(&[is_normalized.into(), settings.is_lowercased.into()]);
        hash.update(&tokenizer_json);
        let mut layers = Vec::new();
        let mut pictures = None;
        let texts = if let Kind::Static { .. } = settings.kind {
            TextWeights::Static(TokenTable::load(files, folder, &mut hash)?)
        } else {
            let graph = Graph::load(files, graph_name, &mut hash)?;
            let output = match (&settings.kind, settings.task) {
                (Kind::Towers { is_siglip }, _) => {
                    // SigLIP has no projection after its pooling.
                    let names = |name| [name, if *is_siglip { "pooler_output" } else { name }];
                    let name = graph_name.replace("text_model", "vision_model");
                    let tower = if name == graph_name {
                        graph.clone()
                    } else {
                        Graph::load(files, &name, &mut hash)?
                    };
                    hash.update(&files.read(PREPROCESSOR_FILE)?);
                    let output = tower.find(&names("image_embeds"))?;
                    pictures = Some((Preprocessor::read(files, decoder)?, tower, output));
                    graph.find(&names("text_embeds"))
                }
                (_, Task::Rerank) => graph.find(&["logits"]),
                _ => graph.find(&[TEXT_OUTPUT]).or_else(|_| graph.find(&TOKEN_OUTPUTS)),
            }?;
            TextWeights::Graph(graph, output)
        };
        if matches!(&texts, TextWeights::Graph(graph, _) if graph.find(&[TEXT_OUTPUT]).is_err()) {
            let pipeline = if settings.dense_folders.is_empty() { None } else { files.pipeline()? };
            for folder in &settings.dense_folders {
                layers.push(DenseLayer::load(pipeline.as_ref().unwrap_or(files), folder, &mut hash)?);
            }
        }
        let hash = hash.finish();
        let mut identity = if is_quantized { QUANTIZED_PREFIX } else { "" }.to_owned();
        identity.extend(hash.as_ref()[..IDENTITY_BYTES].iter().map(|byte| format!("{byte:02x}")));

        let mut encoder =
            Encoder { tokenizer, settings, texts, layers, pictures, identity, dims: 0, is_batchable: false };
        encoder.probe()?;
        files.pin()?;
        Ok(encoder)
    }

    /// Returns [`Error::Rejected`] for a cross-encoder.
    pub fn describe(&self) -> Result<ModelDescription, Error> {
        let Task::Embed { pooling, .. } = self.settings.task else {
            return Err(Error::Rejected(
                "is a cross-encoder, which reranks texts and cannot embed them".into(),
            ));
        };
        Ok(ModelDescription {
            identity: self.identity.clone(),
            dims: self.dims as u32,
            pooling: pooling.name().to_owned(),
            tokens_max: self.settings.tokens_max as u32,
            query_prefix: self.settings.query_prefix.clone(),
            passage_prefix: self.settings.passage_prefix.clone(),
        })
    }

    /// Returns how many sequences of this length may run together.
    pub fn batch_size(&self, tokens: usize) -> usize {
        if self.is_batchable { (BATCH_TOKENS_MAX / tokens).max(1) } else { 1 }
    }

    /// Returns the vector of one text or picture, and the number of its tokens.
    pub fn embed(&self, text: &str, pool: &Arc<ThreadPool>) -> Result<(Output<Vec<f32>>, usize), Error> {
        if self.pictures.is_some() && is_picture(text) {
            let value = self.embed_picture(Some(text), pool)?;
            return Ok((Output { value, is_truncated: false }, self.settings.tokens_max));
        }
        let sequence = self.tokenizer.encode(None, text)?;
        let value = self.run(std::slice::from_ref(&sequence), pool, &|| false)?.pop().unwrap_or_default();
        Ok((Output { value, is_truncated: sequence.is_truncated }, sequence.ids.len()))
    }

    fn embed_picture(&self, url: Option<&str>, pool: &Arc<ThreadPool>) -> Result<Vec<f32>, Error> {
        let Some((preprocessor, graph, output)) = &self.pictures else { return Ok(Vec::new()) };
        // A graph with both towers can take the size of the batch from its text.
        let mut inputs = graph.inputs(&[self.tokenizer.encode(None, PROBE_TEXT)?], 0)?;
        inputs.push((graph.find(&[PIXELS_INPUT])?, preprocessor.pixels(url)?));
        let output = graph.run(inputs, &[], *output, pool, &|| false)?;
        Ok(normalize(output.into_shape_vec::<f32, 2>().or_faulty("unsupported output")?.1))
    }

    /// Returns a vector for each of the sequences, which have equal lengths. The vectors of a cross-encoder
    /// have one component: the score. Fails between two sublayers if `is_cancelled` returns true.
    pub fn run(
        &self,
        batch: &[Sequence],
        pool: &Arc<ThreadPool>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Vec<Vec<f32>>, Error> {
        let vectors: Vec<Vec<f32>> = match &self.texts {
            TextWeights::Static(table) => {
                batch.iter().map(|text| table.mean(&text.ids)).collect::<Result<_, _>>()?
            }
            TextWeights::Graph(graph, output) => {
                let tokens: usize = batch.iter().map(|sequence| sequence.ids.len()).sum();
                let steps = if tokens > SINGLE_STEP_TOKENS_MAX { &graph.sublayers[..] } else { &[] };
                let inputs = graph.inputs(batch, self.settings.first_position)?;
                self.settings.task.vectors(graph.run(inputs, steps, *output, pool, is_cancelled)?)?
            }
        };
        let is_normalized = matches!(self.settings.task, Task::Embed { is_normalized: true, .. });
        let vectors = vectors.into_iter().map(|vector| {
            let vector = self.layers.iter().try_fold(vector, |vector, layer| layer.apply(vector))?;
            Ok(if is_normalized { normalize(vector) } else { vector })
        });
        vectors.collect()
    }

    /// Runs the model to find its dimensions, and whether batches change its results. They do with dynamic
    /// quantization, which computes one scale for the whole batch.
    fn probe(&mut self) -> Result<(), Error> {
        let pool = Arc::new(ThreadPool::with_num_threads(1));
        let mut batch = vec![self.tokenizer.encode(None, PROBE_TEXT)?; 2];
        batch[1].ids.reverse();
        if let TextWeights::Graph(graph, output) = &mut self.texts {
            let inputs = graph.inputs(&batch[..1], self.settings.first_position)?;
            let run = |steps, output| graph.run(inputs.clone(), steps, output, &pool, &|| false);
            let whole = run(&[], *output)?;
            let has_steps = run(&graph.sublayers, *output).as_ref() == Ok(&whole);
            if let (Ok(_), Task::Embed { pooling, is_normalized }) =
                (graph.find(&[TEXT_OUTPUT]), self.settings.task)
            {
                // Collections have recorded the pooling. It remains if the graph computes the same.
                let own = Task::Embed { pooling: Pooling::Graph, is_normalized };
                let expected = normalize(own.vectors(whole)?.concat());
                let same = graph.find(&TOKEN_OUTPUTS).ok().filter(|tokens| {
                    let pooled = run(&[], *tokens).and_then(|tokens| self.settings.task.vectors(tokens));
                    let pooled = normalize(pooled.unwrap_or_default().concat());
                    let differs = pooled.iter().zip(&expected).any(|(a, b)| (a - b).abs() > 1e-3);
                    pooling != Pooling::Graph && pooled.len() == expected.len() && !differs
                });
                match same {
                    Some(tokens) => *output = tokens,
                    None => self.settings.task = own,
                }
            }
            if !has_steps {
                graph.sublayers.clear();
            }
        }
        let single =
            [self.run(&batch[..1], &pool, &|| false)?, self.run(&batch[1..], &pool, &|| false)?].concat();
        self.dims = single.first().map_or(0, Vec::len);
        if self.pictures.is_none() {
            self.is_batchable = self.run(&batch, &pool, &|| false) == Ok(single);
        } else if self.embed_picture(None, &pool)?.len() != self.dims {
            return Err(Error::Faulty("its vectors of pictures and of texts have different sizes".into()));
        }
        Ok(())
    }
}

fn normalize(vector: Vec<f32>) -> Vec<f32> {
    let length = vector.iter().map(|value| value * value).sum::<f32>().sqrt().max(f32::MIN_POSITIVE);
    vector.into_iter().map(|value| value / length).collect()
}
