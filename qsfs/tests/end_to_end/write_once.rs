//! Pieces that nobody can change over the network.
