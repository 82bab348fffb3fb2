apiVersion: v2
name: forebay
description: A distributed NFS read cache
version: 0.4.0
appVersion: 0.4.0
