apiVersion: v2
name: herald
description: DNS-first service discovery, with a sync of this cluster's Services
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">= 1.26.0-0"
