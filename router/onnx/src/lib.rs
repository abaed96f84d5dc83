//! Local ONNX models for embeddings and reranking.
