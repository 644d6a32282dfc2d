//! The commands in `deploy/compose/compose.yaml` exist. `deploy/test.sh` runs them, but that needs Docker.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::support::{file, program};

#[tokio::test]
async fn the_program_knows_every_command_that_a_service_gives_it() -> Result<()> {
    let compose: Value =
        serde_norway::from_str(&fs::read_to_string(file("deploy/compose/compose.yaml"))?)?;
    let services = compose["services"].as_object().context("there are no services")?;
    let services = services.values().filter(|service| service["entrypoint"].is_null());
    let commands: Vec<_> = services.filter_map(|service| service["command"].as_array()).collect();
    ensure!(!commands.is_empty(), "no service has a command");
    for command in commands {
        let arguments: Vec<_> =
            command.iter().filter_map(Value::as_str).chain(["--help"]).collect();
        program::succeeds(&arguments).await?;
    }
    Ok(())
}
