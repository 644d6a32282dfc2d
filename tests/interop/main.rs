//! The end-to-end tests with other people's programs: libraries, language runtimes, proxies,
//! browsers, Kubernetes, S3 and Prometheus.
//!
//! `.ci/run` has only those that protect the two main interfaces, and `.ci/run all` adds the rest.
//! `tests/xtask/interop.rs` says which task runs which. The programs in `scripts` are no tests of
//! cargo; the tasks `openapi` and `tlog` run them.

mod dashboard;
mod key_checks;
#[cfg(target_os = "linux")]
mod kubernetes;
mod languages;
mod load_balancer;
mod logins;
mod migration;
mod mls_page;
mod opaque;
mod openmls;
mod prekeys_js;
mod proxies;
mod released;
mod s3;
mod status_page;
mod support;
mod synapse;
