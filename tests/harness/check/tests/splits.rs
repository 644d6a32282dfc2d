//! Histories in which Bob moves to another shard.

use super::{Idempotence, Issue, Linearizability, Story, Unique};

impl Story {
    /// The next call is answered by `shard`, with the first index that it has for the user.
    fn move_to(&mut self, shard: u16) {
        (self.shard, self.index) = (shard, 0);
    }
}

#[test]
fn a_user_arrives_with_the_same_pool_and_never_goes_back() {
    let mut story = Story::new(&[1, 2, 3]);
    story.fetch("a", (2, 3), &[Some(1)]);
    story.move_to(1);
    for (key, invariant) in [(1, Unique), (1, Linearizability), (3, Linearizability)] {
        let mut wrong = story.clone();
        wrong.fetch("b", (4, 5), &[Some(key)]);
        wrong.breaks(invariant, "fetch b");
    }
    story.fetch("b", (4, 5), &[Some(2)]);
    story.holds();
    assert!(story.check(Linearizability).is_complete());

    let (mut read, mut retry) = (story.clone(), story);
    (read.shard, read.index) = (0, 9);
    read.read((6, 7), (2, 3));
    read.breaks(Linearizability, "shard 0 answered read of device 1");
    (retry.shard, retry.index) = (0, 1);
    retry.fetch("a", (6, 7), &[Some(1)]);
    retry.breaks(Linearizability, "although shard 1 had answered fetch b");
}

#[test]
fn a_moved_retry_gets_the_same_key_with_the_index_of_the_import() {
    let mut story = Story::new(&[1, 2, 3]);
    story.fetch("a", (2, 3), &[Some(1)]);
    story.move_to(1);
    story.index += 1;
    story.fetch("b", (4, 5), &[Some(2)]);
    let retry = |index: u64, key| {
        let mut story = Story { index: index - 1, ..story.clone() };
        story.fetch("a", (6, 7), &[key]);
        story
    };
    retry(1, Some(1)).holds();
    for (index, key) in [(3, Some(1)), (1, Some(3)), (1, None)] {
        retry(index, key).breaks(Idempotence, "fetch a");
    }
}

#[test]
fn a_fetch_that_is_first_answered_after_moves_has_taken_its_key_since_it_was_sent() {
    let story = |sent, index: u64| {
        let mut story = Story::new(&[1, 2, 3]);
        story.fetch("a", (sent, 0), &[]);
        story.fetch("b", (3, 4), &[Some(2)]);
        story.move_to(1);
        story.read((6, 7), (3, 3));
        story.move_to(3);
        story.index += 1;
        story.fetch("c", (8, 9), &[Some(3)]);
        story.index = index - 1;
        story.fetch("a", (10, 11), &[Some(1)]);
        story
    };
    story(2, 1).holds();
    story(5, 1).breaks(Linearizability, "fetch b");
    story(2, 3).breaks(Linearizability, "fetch b");
}

#[test]
fn a_moved_retry_hides_the_key_of_a_device_that_has_registered_again() {
    let mut story = Story::new(&[1, 2]);
    story.fetch("a", (2, 0), &[]);
    story.fetch("b", (3, 4), &[Some(2)]);
    story.reinstall((5, 6), &[3]);
    story.move_to(1);
    story.fetch("a", (7, 8), &[None]);
    story.last_bundles()[0].opk = Issue::Withheld;
    story.holds();
}

#[test]
fn a_write_may_be_repeated_by_the_next_shard() {
    let mut story = Story::new(&[]);
    let upload = story.upload((2, 0), &[1], 1);
    story.fetch("a", (3, 4), &[Some(1)]);
    story.move_to(1);
    story.fetch("b", (5, 6), &[None]);
    story.publish((7, 8), &upload, 0, 0);
    story.holds();
}

#[test]
fn a_fetch_that_got_no_key_is_carried_out_again_only_by_another_shard() {
    let mut story = Story::new(&[]);
    story.fetch("a", (2, 3), &[None]);
    story.upload((4, 5), &[1, 2], 2);
    let mut stays = story.clone();
    stays.fetch("a", (6, 7), &[Some(1)]);
    stays.breaks(Idempotence, "fetch a");

    story.move_to(1);
    let mut still_without = story.clone();
    still_without.fetch("a", (6, 7), &[None]);
    still_without.breaks(Linearizability, "it got Exhausted");
    story.fetch("a", (6, 7), &[Some(1)]);
    story.read((8, 9), (2, 2));
    story.holds();
    story.move_to(3);
    story.fetch("a", (10, 11), &[Some(2)]);
    story.breaks(Idempotence, "a second key");
}

#[test]
fn a_late_attempt_of_a_fetch_that_got_no_key_may_take_one_after_the_move() {
    let story = |has_late_attempt| {
        let mut story = Story::new(&[]);
        if has_late_attempt {
            story.fetch("a", (2, 0), &[]);
        }
        story.fetch("a", (3, 4), &[None]);
        story.upload((5, 6), &[1, 2], 2);
        story.move_to(1);
        story.index += 1;
        story.read((7, 8), (2, 2));
        story
    };
    story(false).breaks(Linearizability, "it found other ids in the pool");
    let mut story = story(true);
    assert_eq!(story.check(Linearizability).checked, 0);
    story.move_to(1);
    story.fetch("a", (9, 10), &[Some(1)]);
    story.holds();
    assert!(story.check(Linearizability).is_complete());
}
