//! The commands in `deploy/compose/compose.yaml` exist, and run without privileges.
//! `deploy/test.sh` runs them, but that needs Docker.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::support::{file, program};

#[tokio::test]
async fn every_service_lacks_privileges_and_has_a_command_that_the_program_knows() -> Result<()> {
    let mut compose: serde_norway::Value =
        serde_norway::from_str(&fs::read_to_string(file("deploy/compose/compose.yaml"))?)?;
    // Each call resolves one level of `<<`, and the nodes have two.
    compose.apply_merge()?;
    compose.apply_merge()?;
    let compose = serde_json::to_value(compose)?;
    let services = compose["services"].as_object().context("there are no services")?;
    for (name, service) in services {
        ensure!(service["read_only"] == true && service["cap_drop"][0] == "ALL", "{name}");
        ensure!(service["security_opt"][0] == "no-new-privileges:true", "{name}");
        let port = service["ports"][0].as_str().unwrap_or_default();
        ensure!(port.starts_with("127.0.0.1:") == name.starts_with("node-"), "{name}");
    }

    // The nodes have certificates, so the service that forms the cluster needs one, too.
    let init = &services["init"];
    for variable in ["ONCEKEY_CA", "ONCEKEY_CERTIFICATE"] {
        let path = init["environment"][variable].as_str().context(variable)?;
        ensure!(init["volumes"].to_string().contains(&format!(":{path}:ro")), "{path}");
    }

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
