apiVersion: v2
name: qsfs
description: Encrypted, erasure-coded volumes across zones
version: 0.11.0
kubeVersion: ">=1.29.0-0"
