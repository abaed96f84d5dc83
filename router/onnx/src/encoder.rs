//! A loaded model: its tokenizer, its graph, and the pooling of the graph's output.

use std::sync::Arc;

use flotilla_models::{Error, ModelDescription};
use ring::digest::{Context, SHA256};
use rten::{ModelOptions, NodeId, RunOptions, ThreadPool, Value};
use rten_onnx::onnx::ModelProto;

use crate::failure::OrFaulty;
use crate::files::ModelFiles;
use crate::options::LocalModel;
use crate::settings::{Settings, Task};
use crate::sublayers::sublayer_results;
use crate::tokenizer::{Sequence, Tokenizer};

/// Larger batches are no faster, and delay other calls.
const BATCH_TOKENS_MAX: usize = 256;
/// A batch with more tokens runs in steps, so that it can stop. Each step must be planned again.
const SINGLE_STEP_TOKENS_MAX: usize = 48;
const IDENTITY_BYTES: usize = 16;
const PROBE_TEXT: &str = "Seven small boats left the harbour before sunrise.";

pub(crate) struct Encoder {
    pub tokenizer: Tokenizer,
    pub settings: Settings,
    graph: rten::Model,
    output: NodeId,
    /// The values at which a run can stop, in order.
    sublayers: Vec<NodeId>,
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
        let (graph, sublayers) = load_graph(files, graph_name, &mut hash)?;
        let hash = hash.finish();
        let identity = hash.as_ref()[..IDENTITY_BYTES].iter().map(|byte| format!("{byte:02x}")).collect();

        let output = find_output(&graph, settings.task)?;
        let mut encoder =
            Encoder { tokenizer, settings, graph, output, sublayers, identity, dims: 0, is_batchable: false };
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
    /// have one component: the score. Fails between two sublayers if `is_cancelled` returns true.
    pub fn run(
        &self,
        batch: &[Sequence],
        pool: &Arc<ThreadPool>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Vec<Vec<f32>>, Error> {
        let tokens: usize = batch.iter().map(|sequence| sequence.ids.len()).sum();
        let steps = if tokens > SINGLE_STEP_TOKENS_MAX { &self.sublayers[..] } else { &[] };
        let output = self.run_steps(batch, steps, pool, is_cancelled)?;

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

    fn run_steps(
        &self,
        batch: &[Sequence],
        steps: &[NodeId],
        pool: &Arc<ThreadPool>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Value, Error> {
        let mut values = Vec::new();
        for id in self.graph.input_ids() {
            values.push((*id, self.input(*id, batch)?));
        }
        for step in steps {
            let value = self.compute(*step, &values, pool)?;
            values.truncate(self.graph.input_ids().len());
            values.push((*step, value));
            if is_cancelled() {
                return Err(Error::Overloaded("the caller has left".to_owned()));
            }
        }
        self.compute(self.output, &values, pool)
    }

    fn compute(
        &self,
        id: NodeId,
        values: &[(NodeId, Value)],
        pool: &Arc<ThreadPool>,
    ) -> Result<Value, Error> {
        let inputs = values.iter().map(|(id, value)| (*id, value.into())).collect();
        let options = RunOptions::default().with_thread_pool(Some(pool.clone()));
        let [value] = self.graph.run_n(inputs, [id], Some(options)).or_faulty("the graph failed")?;
        Ok(value)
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
        let [whole, stepped] =
            [&[], &self.sublayers[..]].map(|steps| self.run_steps(&batch[..1], steps, &pool, &|| false));
        if whole != stepped {
            self.sublayers.clear();
        }
        let single =
            [self.run(&batch[..1], &pool, &|| false)?, self.run(&batch[1..], &pool, &|| false)?].concat();
        self.dims = single.first().map_or(0, Vec::len);
        self.is_batchable = self.run(&batch, &pool, &|| false) == Ok(single);
        Ok(())
    }
}

/// Loads the graph from memory, so that `hash` receives exactly the weights that it uses. Also returns the
/// results of its sublayers.
fn load_graph(
    files: &ModelFiles,
    name: &str,
    hash: &mut Context,
) -> Result<(rten::Model, Vec<NodeId>), Error> {
    let graph = files.read(name)?;
    hash.update(&graph);
    let mut options = ModelOptions::with_all_ops();
    for data_name in files.external_data(name) {
        let data = files.read(&data_name)?;
        hash.update(&data);
        options.external_data(data_name.rsplit('/').next().unwrap_or_default(), data);
    }
    let names = ModelProto::parse_buf(&graph).ok().and_then(|model| model.graph).map(|graph| {
        let weights = graph.initializer.into_iter().filter_map(|tensor| tensor.name);
        sublayer_results(&graph.node, &weights.collect())
    });
    let graph = options.prepack_weights(true).load(graph).or_faulty(&format!("cannot load `{name}`"))?;
    let sublayers = names.iter().flatten().filter_map(|name| graph.find_node(name)).collect();
    Ok((graph, sublayers))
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
