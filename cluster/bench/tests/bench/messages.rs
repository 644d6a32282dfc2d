//! `oncekey-bench messages`.

#[test]
fn messages_are_measured_with_and_without_their_envelopes() {
    let output = super::program().args(["messages", "--devices", "2"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    let bytes =
        |row| text.lines().find_map(|line| line.strip_prefix(row)?.split_whitespace().next());
    assert_eq!([bytes("Messenger, first"), bytes("Messenger, later")], [Some("2560"); 2], "{text}");
    assert_eq!(bytes("in memory, not sealed, later"), Some("1751"), "{text}");
}
