//! The transparency log, as files of c2sp.org/tlog-tiles. Anyone may read them; see
//! [`tiles`](crate::app::tiles).
//!
//! The URLs contain the epoch, because caches may keep a tile forever and a restored cluster starts
//! a new log.

use std::sync::Arc;

use axum::{
    extract::State,
    http::header::{CACHE_CONTROL, CONTENT_TYPE},
    response::{IntoResponse as _, Response},
};
use oncekey_api::{Code, Problem};
use oncekey_raft::SubmitError;
use oncekey_state_machine::query::{Query, QueryResult, TlogQuery};
use oncekey_types::{Epoch, ShardId};

use crate::{
    app::{App, tiles::Tile},
    http::{
        extract::Params,
        reply::{Rejection, internal},
    },
};

/// The media type of a checkpoint.
pub(crate) const CHECKPOINT: &str = "text/plain; charset=utf-8";
/// The media type of a tile.
pub(crate) const TILE: &str = "application/octet-stream";

/// Returns the latest cosigned checkpoint that the nearest replica has.
pub(crate) async fn checkpoint(
    State(app): State<Arc<App>>,
    params: Params,
) -> Result<Response, Rejection> {
    let epoch = epoch(&app, &params)?;

    // Any replica will do: a checkpoint is signed, and its cosignatures say how old it is.
    let query = Query::tlog(TlogQuery::Checkpoint);
    let read = app.node.query_any_replica(&query, app.nearby_deadline()).await;
    let read = read.map_err(SubmitError::Fault)?.ok_or(SubmitError::NoQuorum(ShardId::FIRST))?;

    match read.answer {
        QueryResult::TlogCheckpoint(current, _) if current != epoch => {
            let detail = format!("this node has the log of epoch {current}, not of {epoch}");
            Err(Problem::new(Code::NotFound, detail).into())
        }
        QueryResult::TlogCheckpoint(_, Some(checkpoint)) => {
            Ok(([(CONTENT_TYPE, CHECKPOINT)], checkpoint).into_response())
        }
        QueryResult::TlogCheckpoint(_, None) => {
            Err(Problem::new(Code::NotFound, "the log has no checkpoint yet").into())
        }
        _ => Err(internal().into()),
    }
}

pub(crate) async fn tile(
    State(app): State<Arc<App>>,
    params: Params,
) -> Result<Response, Rejection> {
    let not_found = || Problem::new(Code::NotFound, "the log has no such tile");
    let tile = parse(&params.get::<String>("tile")?).ok_or_else(not_found)?;
    let tile = app.tiles.read(&app.node, epoch(&app, &params)?, tile, app.write_deadline());
    let headers = [(CONTENT_TYPE, TILE), (CACHE_CONTROL, "public, max-age=31536000, immutable")];
    Ok((headers, tile.await?.ok_or_else(not_found)?).into_response())
}

/// Parses the epoch in the path. Fails if the cluster has no transparency log.
fn epoch(app: &App, params: &Params) -> Result<Epoch, Rejection> {
    if app.tlog.is_none() {
        return Err(Problem::new(Code::NotFound, "this cluster has no transparency log").into());
    }
    Ok(params.get("epoch")?)
}

/// Parses the path of a tile, `<level or entries>/<index>[.p/<width>]`. The index is written in
/// groups of three digits: `x001/x234/067` is 1234067.
fn parse(path: &str) -> Option<Tile> {
    let number =
        |digits: &str| digits.parse::<u8>().ok().filter(|number| number.to_string() == digits);

    let (kind, path) = path.split_once('/')?;
    let (path, width) = match path.split_once(".p/") {
        Some((path, width)) => (path, number(width).filter(|width| *width > 0)?.into()),
        None => (path, 256),
    };

    let mut index = 0u64;
    let mut parts = path.split('/').peekable();
    while let Some(part) = parts.next() {
        let digits = match parts.peek() {
            Some(_) => part.strip_prefix('x')?,
            None => part,
        };
        let is_part = digits.len() == 3 && digits.bytes().all(|digit| digit.is_ascii_digit());
        if !is_part {
            return None;
        }
        let digits = digits.parse().ok()?;
        index = index.checked_mul(1000)?.checked_add(digits)?;
    }

    let level = match kind {
        "entries" => None,
        level => Some(number(level).filter(|level| *level < 64)?),
    };
    Some(Tile { level, index, width })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_paths_name_a_tile() {
        for (path, query) in [
            ("0/000", Tile { level: Some(0), index: 0, width: 256 }),
            ("1/x001/x234/067.p/5", Tile { level: Some(1), index: 1_234_067, width: 5 }),
            ("entries/x001/000", Tile { level: None, index: 1000, width: 256 }),
        ] {
            assert_eq!(parse(path), Some(query), "{path}");
        }
        for path in [
            "",
            "0",
            "0/",
            "0/0",
            "0/0000",
            "00/000",
            "x/000",
            "0/x000",
            "0/001/000",
            "0/x001/x000",
            "0/000.p/",
            "0/000.p/0",
            "0/000.p/256",
            "0/000.p/01",
            "0/+12",
            "100/000",
            "0/x999/x999/x999/x999/x999/x999/x999/999",
        ] {
            assert_eq!(parse(path), None, "{path}");
        }
    }
}
