apiVersion: v2
name: forebay
description: A distributed NFS read cache
version: 0.2.0
appVersion: 0.2.0
