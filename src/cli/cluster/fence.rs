//! `oncekey cluster fence`. Unlike the other changes, it goes to each node, and needs no quorum.

use std::time::Duration;

use anyhow::Result;
use oncekey_admin::{fence, nodes::Admin};
use oncekey_api::backup::{Fence, Fenced};
use oncekey_cli::output;

use crate::credentials::OperatorAccess;

pub(super) async fn run(
    access: &OperatorAccess,
    fence: Fence,
    timeout: Duration,
    json: bool,
) -> Result<()> {
    let admin = Admin::new(&access.urls()?, access.connector()?, timeout)?;
    let unconfirmed = Vec::from_iter(fence::set(&admin, fence).await?);
    if json {
        output::line(serde_json::to_string(&Fenced { unconfirmed })?);
        return Ok(());
    }

    let subject = if unconfirmed.is_empty() { "all nodes" } else { "the nodes that answer" };
    if fence.fenced {
        output::line(format_args!("{subject} are fenced, and acknowledge no more writes"));
    } else {
        output::line(format_args!("{subject} acknowledge writes again"));
    }

    let warning = if fence.fenced {
        "has not confirmed the fence; if it runs, stop it or list it in --admin"
    } else {
        "has not confirmed that the fence is lifted; it follows when it reaches another node"
    };
    for node in unconfirmed {
        output::warn(format_args!("warning: node {node} {warning}"));
    }
    Ok(())
}
