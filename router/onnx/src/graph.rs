//! An ONNX graph, and its inputs.

use std::sync::Arc;

use flotilla_models::Error;
use ring::digest::Context;
use rten::{Dimension, ModelOptions, NodeId, RunOptions, ThreadPool, Value};
use rten_onnx::onnx::ModelProto;

use crate::failure::OrFaulty;
use crate::files::ModelFiles;
use crate::sublayers::sublayer_results;
use crate::tokenizer::Sequence;

pub(crate) const PIXELS_INPUT: &str = "pixel_values";

/// Clones share the weights.
#[derive(Clone)]
pub(crate) struct Graph {
    model: Arc<rten::Model>,
    /// The values at which a run can stop, in order.
    pub sublayers: Vec<NodeId>,
}

impl Graph {
    /// Loads the graph from memory, so that `hash` receives exactly the weights that it uses.
    pub fn load(files: &ModelFiles, name: &str, hash: &mut Context) -> Result<Graph, Error> {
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
        let model = options.prepack_weights(true).load(graph).or_faulty(&format!("cannot load `{name}`"))?;
        let sublayers = names.iter().flatten().filter_map(|name| model.find_node(name)).collect();
        Ok(Graph { model: Arc::new(model), sublayers })
    }

    /// Returns the first value with one of the names.
    pub fn find(&self, names: &[&str]) -> Result<NodeId, Error> {
        let value = names.iter().find_map(|name| self.model.find_node(name));
        value.ok_or_else(|| Error::Faulty(format!("its graph has no `{}`", names.join("` or `"))))
    }

    /// Computes `output`. Fails after one of the `steps` if `is_cancelled` returns true.
    pub fn run(
        &self,
        mut values: Vec<(NodeId, Value)>,
        steps: &[NodeId],
        output: NodeId,
        pool: &Arc<ThreadPool>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Value, Error> {
        let compute = |id, values: &[(NodeId, Value)]| {
            let inputs = values.iter().map(|(id, value)| (*id, value.into())).collect();
            let options = RunOptions::default().with_thread_pool(Some(pool.clone()));
            self.model.run_n(inputs, [id], Some(options)).map(|[value]| value).or_faulty("the graph failed")
        };
        let inputs = values.len();
        for step in steps {
            let value = compute(*step, &values)?;
            values.truncate(inputs);
            values.push((*step, value));
            if is_cancelled() {
                return Err(Error::Overloaded("the caller has left".to_owned()));
            }
        }
        compute(output, &values)
    }

    /// Returns the inputs for sequences of equal length.
    pub fn inputs(&self, batch: &[Sequence], first_position: usize) -> Result<Vec<(NodeId, Value)>, Error> {
        let tokens = batch.first().map_or(0, |sequence| sequence.ids.len());
        let mut inputs = Vec::new();
        for (id, node) in
            self.model.input_ids().iter().filter_map(|id| Some((*id, self.model.node_info(*id)?)))
        {
            let values: Vec<i32> = match (node.name().unwrap_or_default(), node.shape().as_deref()) {
                ("input_ids", _) => batch.iter().flat_map(|text| &text.ids).map(|id| *id as i32).collect(),
                ("token_type_ids", _) => {
                    batch.iter().flat_map(|text| &text.type_ids).map(|id| *id as i32).collect()
                }
                ("attention_mask", _) => vec![1; batch.len() * tokens],
                ("position_ids", _) => {
                    (0..batch.len() * tokens).map(|index| (first_position + index % tokens) as i32).collect()
                }
                (PIXELS_INPUT, _) => continue,
                // The export of a decoder expects the state of earlier tokens, of which there are none.
                (name, Some(&[_, Dimension::Fixed(heads), _, Dimension::Fixed(dims)]))
                    if name.starts_with("past_key_values.") =>
                {
                    let empty = Value::from_shape([batch.len(), heads, 0, dims], Vec::<f32>::new());
                    inputs.push((id, empty.or_faulty("invalid batch")?));
                    continue;
                }
                (other, _) => {
                    return Err(Error::Faulty(format!(
                        "the input `{other:.80}` of its graph is not supported"
                    )));
                }
            };
            inputs.push((id, Value::from_shape([batch.len(), tokens], values).or_faulty("invalid batch")?));
        }
        Ok(inputs)
    }
}
