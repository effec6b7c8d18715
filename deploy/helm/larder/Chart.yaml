apiVersion: v2
name: larder
description: A distributed read-through cache
home: https://github.com/larder-cache/larder
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.25.0-0"
