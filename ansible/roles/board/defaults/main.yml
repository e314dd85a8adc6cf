---
board_prepare: true
board_skip: []
board_reboot: true
