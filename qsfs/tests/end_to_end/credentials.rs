//! Tokens for one volume, read-only kits, proofs of the key, and fences of nodes.
