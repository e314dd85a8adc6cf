---
namespace: edgekube
name: fleet
version: 0.1.0
readme: README.md
description: Install, upgrade, back up and remove edgekube on fleets of Raspberry Pis and other ARM boards
authors: [The edgekube authors]
license: [Apache-2.0]
tags: [infrastructure, linux, kubernetes, raspberrypi]
repository: ""
build_ignore: [.ansible, .ansible-lint]
