//! The task `release`, which builds all files of a release from one commit. It uploads nothing.

mod dependencies;

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

use crate::{
    languages,
    not_run::NotRun,
    packages::{
        DEPENDENCIES, Profile, VERSION, copy_licenses, empty_folder, kotlin, npm, python, swift,
    },
    shell::{Run as _, command, root, target_dir},
};

/// The client library, and the crates that it may need.
const CRATES: [&str; 6] = ["types", "x3dh", "tlog", "state-machine", "api", "client"];
/// What the program's archive takes from the repository.
const BESIDE_THE_PROGRAM: &str = "*.md docs deploy";

pub(crate) fn run() -> Result<NotRun> {
    let commit = clean_commit()?;
    check_version()?;
    command("docker info").read().context("the image needs Docker; install and start it")?;

    let dist = empty_folder("target/dist")?;
    fs::write(dist.join(DEPENDENCIES), dependencies::describe(&commit)?)?;
    crates(&dist)?;
    package_for_libsignal(&dist)?;
    for build in [python::build, kotlin::build, swift::build, npm::build] {
        build(Profile::Release, &dist)?;
    }
    languages::test(Profile::Release)?;
    let program = program(&dist)?;
    image(&dist, &program)?;

    ensure!(clean_commit()? == commit, "the commit has changed meanwhile; run the task again");
    // The checksums come last, so that a folder with them is a whole release.
    let sums = command("sh -c").arg("sha256sum *").current_dir(&dist).read()?;
    fs::write(dist.join("SHA256SUMS"), sums + "\n")?;
    command("ls -lh").arg(&dist).run()?;
    Ok(Vec::new())
}

fn clean_commit() -> Result<String> {
    let changed = command("git status --porcelain").read()?;
    ensure!(changed.is_empty(), "a release is built from a commit; commit or remove:\n{changed}");
    command("git rev-parse HEAD").read()
}

/// Checks the files that cannot take the version from the workspace.
fn check_version() -> Result<()> {
    for (file, text) in [
        ("CHANGELOG.md", format!("## [{VERSION}]")),
        ("src/prekeys_js/package.json", format!(r#""version": "{VERSION}""#)),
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
    let draft = export("HEAD:src/prekeys_js", "oncekey-prekeys")?;
    command("cp LICENSE-APACHE LICENSE-MIT").arg(&draft).run()?;
    command("npm pack --silent --pack-destination").arg(dist).current_dir(draft).run()
}

/// Builds the program, runs its demo, and puts it into an archive. Returns its path outside the archive.
fn program(dist: &Path) -> Result<PathBuf> {
    let name = format!("oncekey-{VERSION}");
    let draft = export(&format!("HEAD {BESIDE_THE_PROGRAM}"), &name)?;
    copy_licenses(&draft, dist)?;
    let program = draft.join("oncekey");
    command("bash deploy/build.sh").arg(&program).run()?;
    std::process::Command::new(&program).arg("demo").run()?;
    let host = command("rustc --print host-tuple").read()?;
    command("tar --create --gzip --owner 0 --group 0 --file")
        .arg(dist.join(format!("{name}-{host}.tar.gz")))
        .arg(name)
        .current_dir(draft.join(".."))
        .run()?;
    Ok(program)
}

fn image(dist: &Path, program: &Path) -> Result<()> {
    let (tag, file) = (format!("oncekey:{VERSION}"), format!("oncekey-{VERSION}-image.tar"));
    command("bash deploy/image.sh")
        .arg(&tag)
        .env("ONCEKEY", program)
        .env("NOTICES", dist.join(DEPENDENCIES))
        .run()?;
    command(&format!("docker run --rm --network none --no-healthcheck {tag} --version")).run().context(
        "the program does not run in the image; BASE needs a C library as new as this machine's",
    )?;
    command(&format!("docker save --output {file} {tag}")).current_dir(dist).run()?;
    command("gzip").arg(dist.join(file)).run()
}

/// Copies the files that `git archive` selects into a new folder. A plain copy would also take the keys that a trial has
/// left in `deploy`, which git ignores.
fn export(selection: &str, name: &str) -> Result<PathBuf> {
    let folder = empty_folder(Path::new("target/drafts").join(name))?;
    let archive = folder.with_file_name("export.tar");
    command("git archive --output").arg(&archive).args(selection.split(' ')).run()?;
    command("tar --extract --file").arg(archive).current_dir(&folder).run()?;
    Ok(folder)
}
