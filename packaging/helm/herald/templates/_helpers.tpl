{{/* The labels of a component. Takes a list of the root context and the component's name. */}}
{{- define "herald.labels" -}}
app.kubernetes.io/name: herald
app.kubernetes.io/instance: {{ (first .).Release.Name }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "herald.secret" -}}
{{ .Values.existingSecret | default .Release.Name }}
{{- end }}

{{/* The part of a pod's spec that all pods share. The IDs are those of the image's user. */}}
{{- define "herald.pod" -}}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
enableServiceLinks: false
securityContext: {runAsNonRoot: true, runAsUser: 100, runAsGroup: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
{{- end }}

{{- define "herald.container" -}}
image: {{ quote .Values.image }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{/* A variable with a key of the Secret. Takes a list of the root context, the variable and the key. */}}
{{- define "herald.fromSecret" -}}
{name: {{ index . 1 }}, valueFrom: {secretKeyRef: {name: {{ include "herald.secret" (first .) }}, key: {{ last . }}}}}
{{- end }}
