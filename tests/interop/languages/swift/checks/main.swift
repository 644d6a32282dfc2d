// What is particular to Swift.

import Foundation
import Oncekey

struct LoggedOut: Error {}

func device(_ user: String, tokens: Tokens? = nil) async throws -> Messenger {
    let environment = ProcessInfo.processInfo.environment
    let valid: Tokens = { environment["TOKEN_\(user)"]! }
    let options = Options(
        nodes: [environment["NODE"]!], tokens: tokens ?? valid, caCertificate: environment["CA"],
        pool: .fixed(watermark: 1, target: 2))
    return try await Messenger.open(folder: user, address: "\(user)/1", secret: .key(Data(count: 32)), options: options)
}

let loggedOut = try await device("ann") { throw LoggedOut() }
do {
    _ = try await loggedOut.sync()
    fatalError("it has synced without a token")
} catch OncekeyError.Unavailable(let detail, _) {
    precondition(detail.contains("LoggedOut"))
}
await loggedOut.close()
do {
    _ = try await loggedOut.inbox()
    fatalError("it is still open")
} catch {
    precondition(error.localizedDescription == "the messenger is closed; open it again")
}

// Cancelling a call cancels the function that it waits for, and the cancelled task can still close
// the messenger.
let (events, report) = AsyncStream<Void>.makeStream()
let waiting = try await device("ann") { [report] in
    defer { report.finish() }
    report.yield()
    while true { try await Task.sleep(for: .seconds(3600)) }
}
let call = Task {
    do {
        _ = try await waiting.sync()
        fatalError("it was not cancelled")
    } catch is CancellationError {
        await waiting.close()
    }
}
for await _ in events { call.cancel() }
try await call.value

let (ann, ben) = try await (device("ann"), device("ben"))
_ = try await ben.sync()
// One first message takes Ben's pool down to its watermark.
let woken = Task { try await ben.waitForSync(after: 3600) }
_ = try await ann.send(id: "private", to: ["ben"], body: Data("private".utf8), lifetime: 3600)
try await woken.value
for envelope in try await ann.outbox() { _ = try await ben.receive(envelope: envelope.bytes) }
let item = try await ben.inbox()[0]
guard case .message(let message) = item.content else { fatalError(item.line) }
precondition(message.body == Data("private".utf8) && abs(message.sentAt.timeIntervalSinceNow) < 300)
precondition(!"\(item) \([item.content]) \(message) \(StoreSecret.passphrase("private"))".contains("private"))
precondition(message.verification == .trustedOnFirstUse)
for envelope in try await ben.outbox() { _ = try await ann.receive(envelope: envelope.bytes) }
guard case .delivered(id: "private", user: "ben") = try await ann.inbox()[0].content else { fatalError("it was not delivered") }
try await ben.markVerified(user: "ann", digits: ann.safetyNumber(user: "ben").current.digits)
try await ben.block(user: "ann")
let contact = try await ben.contact(user: "ann")
precondition(contact.verification == .verified && contact.isBlocked && contact.lookups == .anonymous)
try await ben.logOut()
do {
    _ = try await ben.sync()
    fatalError("it has synced after its logout")
} catch OncekeyError.LoggedOut {}

let withoutAuthority = Options(nodes: [ProcessInfo.processInfo.environment["NODE"]!], deadline: 3)
let cat = try await Messenger.open(folder: "cat", address: "cat/1", secret: .key(Data(count: 32)), options: withoutAuthority)
do {
    _ = try await cat.sync()
    fatalError("it trusts an unknown authority")
} catch OncekeyError.Unavailable(_, let networkError) {
    precondition(networkError == .unknownAuthority)
}
print("checked")
