//! The packages for other languages, against real nodes. `cargo xtask languages` installs them into
//! empty projects, and runs these tests. The modules `python` and `swift` have tasks of their own.

pub(crate) mod conversation;
mod participant;
pub(crate) mod projects;
mod web;

use anyhow::Result;

use self::projects::Language::{self, Chromium, Kotlin, Node, Python};

const WITHOUT_SWIFT: [Language; 4] = [Python, Kotlin, Node, Chromium];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the projects of `cargo xtask languages`"]
async fn all_languages_write_to_each_other_while_the_leader_and_every_client_are_killed()
-> Result<()> {
    conversation::run(&WITHOUT_SWIFT).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the projects of `cargo xtask languages`"]
async fn kotlin_does_what_its_readme_says() -> Result<()> {
    projects::run_readme(Kotlin).await?;
    projects::run_checks(Kotlin, "checks").await
}

mod python {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the project of `cargo xtask python`"]
    async fn python_does_what_its_readme_says() -> Result<()> {
        projects::run_readme(Python).await?;
        projects::run_checks(Python, "checks").await
    }
}

mod swift {
    use super::{Language::Swift, *};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the projects of `cargo xtask swift`"]
    async fn swift_takes_part_in_the_conversation() -> Result<()> {
        conversation::run(&[&WITHOUT_SWIFT[..], &[Swift]].concat()).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the projects of `cargo xtask swift`"]
    async fn swift_does_what_its_readme_says() -> Result<()> {
        projects::run_readme(Swift).await?;
        projects::run_checks(Swift, "checks").await
    }
}
