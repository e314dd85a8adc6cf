apiVersion: v2
name: library
description: A media library that is stored on a NAS
version: 1.0.0
