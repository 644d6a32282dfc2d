//! The extractor for bodies in JSON.

use std::sync::Arc;

use axum::extract::{FromRequest, Request};
use serde::de::DeserializeOwned;

use crate::{
    app::App,
    http::{
        extract::{buffered, parse_json},
        reply::Rejection,
    },
};

/// Extracts a JSON body, which admission has already read into memory. Unlike axum's `Json`, it
/// parses a large body on a worker thread, and reports errors in the API's format.
pub(crate) struct JsonBody<T>(pub(crate) T);

impl<T: DeserializeOwned + Send + 'static> FromRequest<Arc<App>> for JsonBody<T> {
    type Rejection = Rejection;

    async fn from_request(request: Request, app: &Arc<App>) -> Result<Self, Rejection> {
        let body = buffered(request.into_body()).await?;
        Ok(Self(app.json.run(body.len(), move || parse_json(&body)).await?))
    }
}
