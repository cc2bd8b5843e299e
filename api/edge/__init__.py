"""The API of an edge: which requests it forwards, how they reach a node, and the batching of renewals."""
