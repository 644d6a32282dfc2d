// swift-tools-version:6.0
import PackageDescription

// Swift 6.0 has no binary targets on Linux, so the linker is told where the library is.
let library = Context.packageDirectory + "/lib"

let package = Package(
    name: "Oncekey",
    platforms: [.macOS(.v11), .iOS(.v15)],
    products: [.library(name: "Oncekey", targets: ["Oncekey"])],
    targets: [
        .systemLibrary(name: "OncekeyFFI"),
        .target(
            name: "Oncekey",
            dependencies: ["OncekeyFFI"],
            linkerSettings: [.unsafeFlags(["-L", library, "-Xlinker", "-rpath", "-Xlinker", library])]
        ),
    ]
)
