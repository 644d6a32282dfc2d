//! The Helm chart in `deploy/helm`. A real control plane accepts it and schedules its pods, and
//! these pods, run as processes, form clusters that can be operated.

mod applied;
mod chart;
mod container;
mod control_plane;
mod network;
mod operated;
mod operator;
mod pods;
