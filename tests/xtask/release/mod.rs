//! The task `release`, which builds all files of a release from one commit. It uploads nothing.

mod dependencies;

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

use crate::{
    arm64,
    compiler::host,
    glibc, languages,
    not_run::NotRun,
    packages::{
        Build, DEPENDENCIES, LINUX_ARM64, LINUX_X86_64, Profile, Target, VERSION, copy_licenses,
        empty_folder, kotlin, npm, python, swift,
    },
    shell::{Run as _, command, program, require_extra, root, target_dir},
};

/// The client library, and the crates that it may need.
const CRATES: [&str; 8] =
    ["types", "x3dh", "tlog", "state-machine", "api", "trust", "http", "client"];
/// What the program's archive takes from the repository.
const BESIDE_THE_PROGRAM: &str = ":(glob)*.md Dockerfile docs deploy";

pub(crate) fn run() -> Result<NotRun> {
    let commit = clean_commit()?;
    check_version()?;
    ensure!(
        host()? == LINUX_X86_64.triple,
        "a release runs the programs that it builds, so it needs Linux on x86-64"
    );
    require_extra(&["cargo-zigbuild", "python-zig", "qemu-aarch64", "readelf"])?;
    let has_docker = command("docker info").read().is_ok();
    if !has_docker {
        eprintln!("warning: Docker does not answer, so this release will have no image");
    }

    let dist = empty_folder("target/dist")?;
    fs::write(dist.join(DEPENDENCIES), dependencies::describe(&commit)?)?;
    crates(&dist)?;
    package_for_libsignal(&dist)?;
    npm::build(Profile::Release, &dist)?;

    let x86_build = Build::for_target(Profile::Release, LINUX_X86_64);
    let arm_build = Build::for_target(Profile::Release, LINUX_ARM64);
    python::build(x86_build, &dist)?;
    let arm_wheel = python::build(arm_build, &dist)?;
    kotlin::build(&[x86_build, arm_build], &dist)?;
    swift::build(x86_build, &dist)?;
    swift::build(arm_build, &dist)?;
    languages::test(x86_build)?;

    let arm_program = arm64::build_program(Profile::Release)?;
    arm64::converse(&arm_program, &arm_wheel)?;
    archive(&dist, &arm_program, LINUX_ARM64)?;

    let x86_program = optimised_program()?;
    program(&x86_program).arg("demo").run()?;
    archive(&dist, &x86_program, LINUX_X86_64)?;
    let mut not_run = NotRun::new();
    if has_docker {
        image(&dist, &x86_program)?;
    } else {
        not_run.push("the image, which needs Docker".to_owned());
    }
    // Until a version is tagged, users build these files themselves, so this is no failure.
    if !fs::read_to_string(root().join("CHANGELOG.md"))?.contains(&format!("## [{VERSION}]")) {
        not_run.push(format!("step 1 of RELEASING.md, so CHANGELOG.md does not list {VERSION}"));
    }

    ensure!(clean_commit()? == commit, "the commit has changed meanwhile; run the task again");
    // The checksums come last, so that a failed task leaves none.
    let sums = command("sh -c").arg("sha256sum *").current_dir(&dist).read()?;
    fs::write(dist.join("SHA256SUMS"), sums + "\n")?;
    command("ls -lh").arg(&dist).run()?;
    Ok(not_run)
}

fn clean_commit() -> Result<String> {
    let changed = command("git status --porcelain").read()?;
    ensure!(changed.is_empty(), "a release is built from a commit; commit or remove:\n{changed}");
    command("git rev-parse HEAD").read()
}

/// Checks the files that cannot take the version from the workspace.
fn check_version() -> Result<()> {
    for (file, text) in [
        ("src/sdk/prekeys_js/package.json", format!(r#""version": "{VERSION}""#)),
        ("src/sdk/bindings/python/pyproject.toml", format!(r#"version = "{VERSION}""#)),
        ("deploy/synapse/pyproject.toml", format!(r#"version = "{VERSION}""#)),
        ("deploy/helm/oncekey/Chart.yaml", format!("version: {VERSION}\nappVersion: {VERSION}")),
    ] {
        let has_version = fs::read_to_string(root().join(file))?.contains(&text);
        ensure!(has_version, "{file} lacks `{text}`; follow RELEASING.md");
    }
    Ok(())
}

/// Cargo builds each crate from its package, so a file that is missing there fails this.
fn crates(dist: &Path) -> Result<()> {
    let selection = CRATES.map(|name| format!("--package=oncekey-{name}"));
    command("cargo package --locked").args(selection).run()?;
    for file in CRATES.map(|name| format!("oncekey-{name}-{VERSION}.crate")) {
        fs::copy(target_dir().join("package").join(&file), dist.join(file))?;
    }
    Ok(())
}

fn package_for_libsignal(dist: &Path) -> Result<()> {
    let draft = export("HEAD:src/sdk/prekeys_js", "oncekey-prekeys")?;
    command("cp LICENSE-APACHE LICENSE-MIT").arg(&draft).run()?;
    command("npm pack --silent --pack-destination").arg(dist).current_dir(draft).run()
}

/// Builds the program for this machine, with profile-guided optimisation.
fn optimised_program() -> Result<PathBuf> {
    let program = empty_folder("target/drafts/program")?.join("oncekey");
    command("bash deploy/build.sh").arg(&program).env("GLIBC", glibc::OLDEST).run()?;
    glibc::check(&program)?;
    Ok(program)
}

fn archive(dist: &Path, program: &Path, target: Target) -> Result<()> {
    let name = format!("oncekey-{VERSION}");
    let draft = export(&format!("HEAD {BESIDE_THE_PROGRAM}"), &name)?;
    copy_licenses(&draft, dist)?;
    fs::copy(program, draft.join("oncekey"))?;
    command("tar --create --gzip --owner 0 --group 0 --file")
        .arg(dist.join(format!("{name}-{}.tar.gz", target.triple)))
        .arg(name)
        .current_dir(draft.join(".."))
        .run()
}

fn image(dist: &Path, program: &Path) -> Result<()> {
    let tag = format!("oncekey:{VERSION}");
    let file = dist.join(format!("oncekey-{VERSION}-image.tar"));
    command("bash deploy/image.sh")
        .arg(&tag)
        .env("ONCEKEY", program)
        .env("NOTICES", dist.join(DEPENDENCIES))
        .run()?;
    command(&format!("docker run --rm --network none --no-healthcheck {tag} --version"))
        .run()
        .context("the program does not run in the image; BASE needs glibc")?;
    // With `--output`, only the owner could read the file.
    command("docker save").arg(tag).stdout(File::create(&file)?).run()?;
    command("gzip").arg(file).run()
}

/// Copies the files that `git archive` selects into a new folder. A plain copy would also take the
/// keys that a test deployment has left in `deploy`, which git ignores.
fn export(selection: &str, name: &str) -> Result<PathBuf> {
    let folder = empty_folder(Path::new("target/drafts").join(name))?;
    let archive = folder.with_file_name("export.tar");
    command("git archive --output").arg(&archive).args(selection.split(' ')).run()?;
    command("tar --extract --file").arg(archive).current_dir(&folder).run()?;
    Ok(folder)
}
