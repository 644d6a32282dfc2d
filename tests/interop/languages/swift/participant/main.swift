// A device that obeys the commands in ../../participant.rs.

import Foundation
import Oncekey

let arguments = CommandLine.arguments
let options = Options(nodes: Array(arguments[4...]), tokens: { [token = arguments[3]] in token })
var chat: Messenger!

func bytes(hex: String) -> Data {
    let digits = hex.map { UInt8($0.hexDigitValue!) }
    return Data(stride(from: 0, to: digits.count, by: 2).map { digits[$0] << 4 | digits[$0 + 1] })
}

@MainActor func run(_ words: [String]) async throws -> [String] {
    var results: [String] = []
    switch words[0] {
    case "open":
        chat = try await Messenger.open(
            folder: arguments[1], address: arguments[2], secret: .passphrase(words[1]), options: options)
    case "sync": _ = try await chat.sync()
    case "receive": _ = try await chat.receive(envelope: bytes(hex: words[1]))
    case "add_device": try await chat.addDevice(code: words[1])
    case "send": results = try await chat.send(id: words[1], to: Array(words[3...]), body: Data(words[2].utf8)).map(\.user)
    case "outbox":
        for envelope in try await chat.outbox() {
            results += [envelope.to, envelope.bytes.map { String(format: "%02x", $0) }.joined()]
            try await chat.markSent(envelope: envelope)
        }
    case "inbox":
        for item in try await chat.inbox() {
            results.append(item.line)
            try await chat.acknowledge(item: item)
        }
    case "pairing_code": results = [try await chat.pairingCode()]
    case "safety_number": results = [try await chat.safetyNumber(user: words[1]).current.digits]
    default: fatalError("there is no command \(words[0])")
    }
    return results
}

while let line = readLine() {
    var answer = ["ok"]
    do {
        answer += try await run(line.components(separatedBy: "\t"))
    } catch let error as OncekeyError {
        answer = ["error", Mirror(reflecting: error).children.first!.label!, "\(error.isRetryable())"]
    }
    FileHandle.standardOutput.write(Data((answer.joined(separator: "\t") + "\n").utf8))
}
