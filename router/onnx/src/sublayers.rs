//! Finds the values at which the run of a graph can stop, because the runtime cannot cancel one.
//!
//! Almost all work is in products with weights. Between two sublayers of a transformer, the rest of the graph
//! needs only one value that depends on such a product. It can compute masks and positions again.

use std::collections::{HashMap, HashSet};

use rten_onnx::onnx::NodeProto;

/// Returns the names of the results of the sublayers, in order. The nodes are in the order of their
/// execution, as ONNX requires.
pub(crate) fn sublayer_results(nodes: &[NodeProto], weights: &HashSet<String>) -> Vec<String> {
    let mut readers: HashMap<&String, usize> = HashMap::new();
    nodes.iter().flat_map(|node| &node.input).for_each(|name| *readers.entry(name).or_default() += 1);
    let mut constants: HashSet<&String> = weights.iter().collect();
    // The values that depend on a product, each with the number of its remaining readers.
    let mut live: HashMap<&String, usize> = HashMap::new();
    let mut candidate = None;
    let mut results = Vec::new();
    for node in nodes {
        if node.input.iter().all(|name| constants.contains(name)) {
            constants.extend(&node.output);
            continue;
        }
        let is_product = node.op_type.as_ref().is_some_and(|kind| kind.contains("MatMul") || kind == "Gemm")
            && node.input.get(1).is_some_and(|name| constants.contains(name));
        results.extend(candidate.take_if(|_| is_product));
        if is_product || node.input.iter().any(|name| live.contains_key(name)) {
            for name in &node.input {
                live.entry(name).and_modify(|count| *count = count.saturating_sub(1));
            }
            live.retain(|_, count| *count > 0);
            live.extend(node.output.iter().filter_map(|name| Some((name, *readers.get(name)?))));
            // The runtime can fuse a value with its only reader.
            if live.len() == 1
                && let Some(name) = node.output.iter().find(|name| live.get(name) > Some(&1))
            {
                candidate = Some(name.clone());
            }
        }
    }
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each node consists of its output, its operator and its inputs.
    fn results(graph: &str) -> Vec<String> {
        let nodes = graph.split(',').map(|node| {
            let mut words = node.split_whitespace().map(str::to_owned);
            let output = Vec::from_iter(words.next());
            NodeProto { output, op_type: words.next(), input: words.collect(), ..NodeProto::default() }
        });
        sublayer_results(&nodes.collect::<Vec<_>>(), &HashSet::from(["w".to_owned()]))
    }

    #[test]
    fn sublayers_end_where_no_other_product_is_needed() {
        let norm_last = "a MatMul x w, b Add a x, c Norm b, d MatMul c w, e Add d c, f Norm e";
        assert_eq!(results(norm_last), ["c"]);
        let norm_first = "angle MatMul w x, v Identity w, a MatMul x v, b Add a x, c Norm b, d MatMul c v, \
                          e Add d b angle, f Norm e, g MatMul f v, h Add g e angle";
        assert_eq!(results(norm_first), ["b", "e"]);
        assert_eq!(results(&format!("early MatMul x w, {norm_last}, g Add f early")), [""; 0]);
    }
}
