//! Speaks HTTP, and knows nothing of the operations that are served over it.
//!
//! The [`listener`] accepts connections and passes their requests to a router. [`timeouts`] and
//! [`request_body`] protect it from clients that are slow or send too much. [`extract`] parses the
//! parts of a request, and [`reply`] writes responses. [`cors`] lets web pages
//! call the node, and [`proxy_protocol`] reads the client's address from a TCP load balancer. The
//! [`client`] calls other servers. The witness uses these modules, too.

mod buffers;
pub(crate) mod client;
pub(crate) mod cors;
pub(crate) mod extract;
pub(crate) mod listener;
pub(crate) mod proxy_protocol;
pub(crate) mod query;
pub(crate) mod reply;
mod request_body;
pub(crate) mod timeouts;
