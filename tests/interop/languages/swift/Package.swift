// swift-tools-version:6.0
import PackageDescription

let package = Package(
    name: "programs",
    platforms: [.macOS(.v11)],
    dependencies: [.package(path: "Oncekey")],
    targets: ["checks", "participant", "readme"].map { .executableTarget(name: $0, dependencies: ["Oncekey"], path: $0) }
)
