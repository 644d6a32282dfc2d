//! Runs the linter and the type checker of each language.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::language::Language;
use crate::{
    setup::GO_POSTGRES_DRIVER,
    shell::{LINTERS, Run as _, command, program, require, root, target_dir},
};

/// Modules that only `.ci/run all` builds, from WebAssembly. Its task `languages` then compiles the
/// whole package.
const GENERATED_MODULES: [&str; 2] = ["/generated/", "'@oncekey/messenger'"];

/// Checks `files` of one `language`, whose paths are relative to `checkout`.
pub(super) fn check(checkout: &Path, language: Language, files: &[&str]) -> Result<()> {
    let mut sources = files.to_vec();
    sources.retain(|file| !is_test(file));

    match language {
        Language::Python => {
            ruff(checkout, files)?;
            // In one call, mypy would refuse two scripts of the same name.
            sources.iter().try_for_each(|file| mypy(checkout, file))
        }
        Language::JavaScript => {
            eslint(checkout, files)?;
            tsc(checkout, &sources)
        }
        Language::Shell => {
            require(&["shellcheck"])?;
            command("shellcheck --external-sources --source-path=SCRIPTDIR")
                .args(files)
                .current_dir(checkout)
                .run()
        }
        Language::Go => go_vet(checkout, files),
    }
}

fn is_test(file: &str) -> bool {
    Path::new(file).components().any(|folder| folder.as_os_str() == "tests")
}

fn configuration(name: &str) -> PathBuf {
    root().join(LINTERS).join(name)
}

fn ruff(checkout: &Path, files: &[&str]) -> Result<()> {
    require(&["ruff"])?;
    let mut ruff = command("ruff check --no-cache --config");
    ruff.arg(configuration("ruff.toml")).args(files).current_dir(checkout).run()
}

fn mypy(checkout: &Path, file: &str) -> Result<()> {
    require(&["mypy"])?;
    let mut mypy = command("mypy --config-file");
    mypy.arg(configuration("mypy.ini")).arg("--cache-dir").arg(target_dir().join("mypy"));
    mypy.arg(file).current_dir(checkout).run()
}

fn npm_program(name: &str) -> Result<Command> {
    let path = configuration("node_modules/.bin").join(name);
    ensure!(path.exists(), "{name} is not installed; run `cargo xtask setup`");
    Ok(program(path))
}

fn eslint(checkout: &Path, files: &[&str]) -> Result<()> {
    for file in files {
        ensure!(
            Language::of_extension(file).is_some(),
            "eslint and tsc know a script only by its extension; rename {file} to {file}.mjs"
        );
    }

    let mut eslint = npm_program("eslint")?;
    eslint.args(["--max-warnings=0", "--config"]).arg(configuration("eslint.config.mjs"));
    eslint.args(files).current_dir(checkout).run()
}

fn tsc(checkout: &Path, files: &[&str]) -> Result<()> {
    if files.is_empty() {
        return Ok(());
    }

    let folder = tempfile::tempdir()?;
    let project = folder.path().join("tsconfig.json");
    fs::write(&project, tsconfig(checkout, files).to_string())?;
    let mut tsc = npm_program("tsc")?;
    tsc.args(["--pretty", "false", "--project"]).arg(project).current_dir(checkout);
    let output = tsc.output().context("cannot run tsc")?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let has_checked = output.status.success() || printed.contains("error TS");
    ensure!(has_checked, "tsc failed: {}", String::from_utf8_lossy(&output.stderr));

    let mut errors: Vec<_> = printed.lines().filter(|line| line.contains("error TS")).collect();
    errors.retain(|error| !is_excused(error, files));
    ensure!(errors.is_empty(), "tsc has found errors:\n{}", errors.join("\n"));
    Ok(())
}

/// tsc also reports the errors of the exempt files that `files` import, and modules that are not
/// built yet.
fn is_excused(error: &str, files: &[&str]) -> bool {
    let Some((place, _)) = error.split_once("): error TS") else { return false };
    let (file, _) = place.rsplit_once('(').unwrap_or_default();
    let is_in_other_script = Language::of_extension(file).is_some() && !files.contains(&file);

    let lacks_generated_module = error.contains("Cannot find module")
        && GENERATED_MODULES.iter().any(|module| error.contains(module));
    is_in_other_script || lacks_generated_module
}

/// The strict options of our packages, for scripts that run in Node.js or in a browser.
fn tsconfig(checkout: &Path, files: &[&str]) -> serde_json::Value {
    json!({
        "extends": root().join("src/sdk/bindings/typescript/tsconfig.json"),
        "include": [],
        "files": Vec::from_iter(files.iter().map(|file| checkout.join(file))),
        "compilerOptions": {
            "noEmit": true,
            "declaration": false,
            "rootDir": "/",
            "checkJs": true,
            "typeRoots": [configuration("node_modules/@types")],
            // A script's libraries are installed beside it only when it runs.
            "module": "preserve",
            "paths": {
                "@oncekey/prekeys": [root().join("src/sdk/prekeys_js/index.ts")],
                "*": [root().join("target/clients/node_modules/*")],
            },
        },
    })
}

/// `go vet` also checks the types. It takes whole packages, or files that are in no module.
fn go_vet(checkout: &Path, files: &[&str]) -> Result<()> {
    require(&["go"])?;
    let mut packages = BTreeMap::<_, Vec<_>>::new();
    for file in files.iter().map(|file| checkout.join(file)) {
        packages.entry(file.with_file_name("")).or_default().push(file);
    }

    for (package, files) in packages {
        let mut vet = go("vet");
        let copy = tempfile::tempdir()?;
        let manifests = package.ancestors().map(|folder| folder.join("go.mod"));
        match manifests.take_while(|file| file.starts_with(checkout)).find(|file| file.exists()) {
            Some(manifest) => vet.arg("-modfile").arg(offline_manifest(&manifest, copy.path())?),
            None => vet.args(files),
        };
        vet.current_dir(package).run()?;
    }
    Ok(())
}

/// Copies a `go.mod`, and points it to Debian's PostgreSQL driver, so that Go needs no network.
fn offline_manifest(manifest: &Path, into: &Path) -> Result<PathBuf> {
    let copy = into.join("go.mod");
    fs::copy(manifest, &copy)?;
    let replace = format!("-replace=github.com/lib/pq={GO_POSTGRES_DRIVER}");
    go("mod edit").arg(replace).arg(&copy).run()?;
    Ok(copy)
}

fn go(arguments: &str) -> Command {
    let mut go = command(&format!("go {arguments}"));
    go.env("CGO_ENABLED", "0").env("GOPROXY", "off");
    go
}
