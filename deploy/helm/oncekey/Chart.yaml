apiVersion: v2
name: oncekey
description: One region of an Oncekey cluster, a server for one-time prekeys
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.30.0-0"
