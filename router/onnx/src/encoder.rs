//! A loaded model: its tokenizer, its graph, and the pooling of the graph's output.

use std::sync::Arc;

use flotilla_models::{Error, ModelDescription};
use ring::digest::{Context, SHA256};
use rten::{ModelOptions, NodeId, RunOptions, ThreadPool, Value};

use crate::failure::OrFaulty;
use crate::files::ModelFiles;
use crate::options::LocalModel;
use crate::settings::{Settings, Task};
use crate::tokenizer::{Sequence, Tokenizer};

/// Larger batches are no faster, and delay other calls.
const BATCH_TOKENS_MAX: usize = 256;
const IDENTITY_BYTES: usize = 16;
const PROBE_TEXT: &str = "Seven small boats left the harbour before sunrise.";

pub(crate) struct Encoder {
    pub tokenizer: Tokenizer,
    pub settings: Settings,
    graph: rten::Model,
    output: NodeId,
    identity: String,
    dims: usize,
    /// Whether the results in a batch equal those of single texts.
    is_batchable: bool,
}

impl Encoder {
    /// Downloads, loads and tests a model. It blocks the thread meanwhile.
    pub fn load(files: &ModelFiles, model: &LocalModel) -> Result<Encoder, Error> {
        // The checks of the small files precede the download of the weights.
        let graph_name = files.graph(model.file.as_deref())?;
        let settings = Settings::read(files, model)?;
        let tokenizer_json = files.read("tokenizer.json")?;
        let tokenizer = Tokenizer::new(&tokenizer_json, &settings)?;

        // Collections store the hash, so its input must never change. It includes the settings that affect
        // vectors and are not in the description.
        let mut hash = Context::new(&SHA256);
        let is_normalized = matches!(settings.task, Task::Embed { is_normalized: true, .. });
        hash.update(&[is_normalized.into(), settings.is_lowercased.into()]);
        hash.update(&tokenizer_json);
        let graph = load_graph(files, graph_name, &mut hash)?;
        let hash = hash.finish();
        let identity = hash.as_ref()[..IDENTITY_BYTES].iter().map(|byte| format!("{byte:02x}")).collect();

        let output = find_output(&graph, settings.task)?;
        let mut encoder =
            Encoder { tokenizer, settings, graph, output, identity, dims: 0, is_batchable: false };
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

    /// Returns a vector for each of the sequences, which have equal lengths. The vectors of a cross-encoder
    /// have one component: the score.
    pub fn run(&self, batch: &[Sequence], pool: &Arc<ThreadPool>) -> Result<Vec<Vec<f32>>, Error> {
        let inputs = self.graph.input_ids().iter().map(|id| Ok((*id, self.input(*id, batch)?.into())));
        let inputs = inputs.collect::<Result<_, Error>>()?;
        let options = RunOptions::default().with_thread_pool(Some(pool.clone()));
        let [output] =
            self.graph.run_n(inputs, [self.output], Some(options)).or_faulty("the graph failed")?;

        let Task::Embed { pooling, is_normalized } = self.settings.task else {
            let ([_, labels], scores) = output.into_shape_vec::<f32, 2>().or_faulty("unsupported output")?;
            if labels != 1 {
                return Err(Error::Faulty(format!("has {labels} labels, but reranking requires 1")));
            }
            return Ok(scores.into_iter().map(|score| vec![score]).collect());
        };
        let ([_, tokens, dims], values) =
            output.into_shape_vec::<f32, 3>().or_faulty("unsupported output")?;
        let vectors = values.chunks_exact(tokens * dims).map(|text| pooling.apply(text, dims));
        Ok(if is_normalized { vectors.map(normalize).collect() } else { vectors.collect() })
    }

    fn input(&self, id: NodeId, batch: &[Sequence]) -> Result<Value, Error> {
        let tokens = batch.first().map_or(0, |sequence| sequence.ids.len());
        let values: Vec<i32> = match self.graph.node_info(id).and_then(|node| node.name()).unwrap_or_default()
        {
            "input_ids" => batch.iter().flat_map(|text| &text.ids).map(|id| *id as i32).collect(),
            "token_type_ids" => batch.iter().flat_map(|text| &text.type_ids).map(|id| *id as i32).collect(),
            "attention_mask" => vec![1; batch.len() * tokens],
            other => {
                return Err(Error::Faulty(format!("the input `{other:.80}` of its graph is not supported")));
            }
        };
        Value::from_shape([batch.len(), tokens], values).or_faulty("invalid batch")
    }

    /// Runs the graph to find its dimensions, and whether batches change its results. They do with dynamic
    /// quantization, which computes one scale for the whole batch.
    fn probe(&mut self) -> Result<(), Error> {
        let pool = Arc::new(ThreadPool::with_num_threads(1));
        let mut batch = vec![self.tokenizer.encode(None, PROBE_TEXT)?; 2];
        batch[1].ids.reverse();
        let single = [self.run(&batch[..1], &pool)?, self.run(&batch[1..], &pool)?].concat();
        self.dims = single.first().map_or(0, Vec::len);
        self.is_batchable = self.run(&batch, &pool) == Ok(single);
        Ok(())
    }
}

/// Loads the graph from memory, so that `hash` receives exactly the weights that it uses.
fn load_graph(files: &ModelFiles, name: &str, hash: &mut Context) -> Result<rten::Model, Error> {
    let graph = files.read(name)?;
    hash.update(&graph);
    let mut options = ModelOptions::with_all_ops();
    for data_name in files.external_data(name) {
        let data = files.read(&data_name)?;
        hash.update(&data);
        options.external_data(data_name.rsplit('/').next().unwrap_or_default(), data);
    }
    options.prepack_weights(true).load(graph).or_faulty(&format!("cannot load `{name}`"))
}

fn find_output(graph: &rten::Model, task: Task) -> Result<NodeId, Error> {
    let names: &[&str] = match task {
        Task::Embed { .. } => &["last_hidden_state", "token_embeddings"],
        Task::Rerank => &["logits"],
    };
    let output = names.iter().find_map(|name| graph.find_node(name));
    output.ok_or_else(|| Error::Faulty(format!("its graph has no output `{}`", names.join("` or `"))))
}

fn normalize(vector: Vec<f32>) -> Vec<f32> {
    let length = vector.iter().map(|value| value * value).sum::<f32>().sqrt().max(f32::MIN_POSITIVE);
    vector.into_iter().map(|value| value / length).collect()
}
