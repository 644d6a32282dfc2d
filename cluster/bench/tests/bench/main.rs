//! `oncekey-bench` as an operator runs it, small and short. No assertion depends on how fast the machine is.

mod designs;
mod fetches;
