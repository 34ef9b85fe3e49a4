//! Shares the network link of a process between its transfers.
