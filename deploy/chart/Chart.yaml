apiVersion: v2
name: forebay
description: A distributed NFS read cache
version: 0.3.0
appVersion: 0.3.0
