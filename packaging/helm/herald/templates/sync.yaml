{{- if .Values.sync.enabled }}
{{- $name := printf "%s-sync" .Release.Name }}
{{- $role := printf "%s-%s" .Release.Namespace $name }}
{{- $labels := include "herald.labels" (list . "sync") }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
rules:
  - {apiGroups: [""], resources: [services, nodes], verbs: [list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
spec:
  replicas: {{ .Values.sync.replicas }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9102"}
    spec:
      {{- include "herald.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      containers:
        - name: sync
          {{- include "herald.container" . | nindent 10 }}
          args:
            - sync
            - kubernetes
            - -cluster={{ required "sync.cluster must name this cluster" .Values.sync.cluster }}
            - -all={{ .Values.sync.all }}
            - -http-addr={{ .Release.Name }}.{{ .Release.Namespace }}.svc:8500
            - -metrics-addr=0.0.0.0:9102
          {{- if .Values.acl }}
          env:
            - {{ include "herald.fromSecret" (list . "HERALD_HTTP_TOKEN" "sync-token") }}
          {{- end }}
          ports: [{name: metrics, containerPort: 9102}]
          resources: {{ toJson .Values.sync.resources }}
{{- if .Values.sync.prometheusRule }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
spec:
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  podMetricsEndpoints: [{port: metrics}]
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
spec: {{- .Files.Get "sync.rules.yml" | nindent 2 }}
{{- end }}
{{- end }}
