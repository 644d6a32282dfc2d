//! Renders the chart with Helm, and checks which values it refuses.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use oncekey_local::{Certs, binary};
use serde::Deserialize as _;
use serde_json::Value;

use crate::support::{file, server};

pub(super) const CONTINENTS: &str = "voter-on-each-continent.yaml";
pub(super) const CLOSE_VOTERS: &str = "voters-close-together.yaml";

/// What Helm would install in one region.
pub(super) struct Release {
    objects: Vec<Value>,
    notes: String,
}

impl Release {
    /// Renders a `layout` of `deploy/helm` with further `flags` of Helm. `dir` must have
    /// `certs/ca.pem`.
    pub(super) async fn render(dir: &Path, layout: &str, flags: &str) -> Result<Self> {
        let mut helm = server("helm", dir)?;
        helm.args(["install", "oncekey"]).arg(file("deploy/helm/oncekey"));
        helm.args(["--namespace=oncekey", "--dry-run=client", "--output=json"]);
        helm.arg("--values").arg(file("deploy/helm").join(layout));
        helm.arg("--set-file=tls.ca=certs/ca.pem").args(flags.split_whitespace());
        let output = tokio::process::Command::from(helm).output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

        let release: Value = serde_json::from_slice(&output.stdout)?;
        let documents = serde_norway::Deserializer::from_str(string(&release["manifest"])?);
        let objects = documents.map(Value::deserialize).collect::<Result<_, _>>()?;
        Ok(Self { objects, notes: string(&release["info"]["notes"])?.to_owned() })
    }

    pub(super) fn all<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.objects.iter().filter(move |object| object["kind"] == kind)
    }

    pub(super) fn get<'a>(&'a self, kind: &'a str, name: &str) -> Result<&'a Value> {
        let found = self.all(kind).find(|object| object["metadata"]["name"] == name);
        found.with_context(|| format!("the release has no {kind} {name}"))
    }

    /// The command in the notes that contains `words`.
    pub(super) fn command(&self, words: &str) -> Result<&str> {
        let mut commands = self.notes.lines().filter_map(|line| line.strip_prefix("  "));
        let found = commands.find(|command| command.contains(words));
        found.with_context(|| format!("the notes have no `{words}`:\n{}", self.notes))
    }
}

pub(super) fn list(value: &Value) -> Result<&Vec<Value>> {
    value.as_array().with_context(|| format!("{value} is not a list"))
}

pub(super) fn string(value: &Value) -> Result<&str> {
    value.as_str().with_context(|| format!("{value} is not a string"))
}

/// The entries of an object whose values are strings.
pub(super) fn strings(value: &Value) -> Result<Vec<(&str, &str)>> {
    let entries = value.as_object().with_context(|| format!("{value} is not an object"))?;
    entries.iter().map(|(key, value)| Ok((key.as_str(), string(value)?))).collect()
}

/// Flags with a mistake, each with a part of the error.
const MISTAKES: &[(&str, &str)] = &[
    ("--set=region=", "/region"),
    ("--set=region=mars", r#"region names "mars", but `regions` has only: asia, eu, us"#),
    ("--set=replicas=3", "'replicas' not allowed"),
    ("--set=regions.eu.node=3", "'node' not allowed"),
    ("--set=regions.eu.nodes=0", "/regions/eu/nodes"),
    ("--set=regions.us.nodes=2,regions.eu.firstId=102", "eu and us both have node-102"),
    ("--set=regions.eu.nodes=2,regions.eu.firstId=999", "ids above 999"),
    ("--set=regions.eu.host=https://eu.example.org", "/regions/eu/host"),
    ("--set-json=regions.eu.networks=[]", "regions.eu.networks is not set"),
    ("--set=votingRegions={us,europe}", r#"votingRegions names "europe""#),
    ("--set=config.auth.backend_keys={oncekey_backend_1}", "/config/auth/backend_keys"),
    ("--set=config.auth.issuer=", "/config/auth/issuer"),
    ("--set=config.raft.heartbeat=50", "config.raft.heartbeat is not a setting"),
    ("--set=config.http.heartbeat_ms=50", "config.http.heartbeat_ms is not a setting"),
    ("--set=config.cluster.admission=operator", "config.cluster.admission is set by the chart"),
    ("--set=config.node.zone=a", "/config/node"),
    ("--set-file=tls.ca=both.pem", "/tls/ca"),
    ("--set=backup.bucket=", "/backup/bucket"),
    ("--set=backup.existingClaim=backups", "/backup"),
    ("--set=witness.operatorKey=operator.jwk", "/witness/operatorKey"),
    ("--set=witness.regions={us}", "/tlog/name"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Helm"]
async fn the_chart_refuses_mistakes_in_its_values() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let certs = Certs::make(&binary::find()?, &dir.path().join("certs"), "oncekey")?;
    let with_key = [fs::read(certs.ca())?, fs::read(certs.file("ca-key.pem"))?].concat();
    fs::write(dir.path().join("both.pem"), with_key)?;

    for (flags, expected) in MISTAKES {
        let flags = format!("--set=region=us {flags}");
        let refusal = Release::render(dir.path(), CONTINENTS, &flags).await.err();
        let refusal = refusal.with_context(|| format!("the chart accepts {flags}"))?.to_string();
        ensure!(refusal.contains(expected), "{flags}: {refusal}");
    }
    Ok(())
}
