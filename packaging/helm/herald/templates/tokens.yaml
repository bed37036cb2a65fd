{{- if .Values.acl }}
# Creates the policies, and the tokens whose secrets are in the Secret. It can be repeated.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so other values need another one.
  name: {{ .Release.Name }}-tokens-{{ list .Chart.Version .Values | toJson | sha256sum | trunc 8 }}
spec:
  backoffLimit: 20
  template:
    metadata:
      labels: {{- include "herald.labels" (list . "tokens") | nindent 8 }}
    spec:
      {{- include "herald.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: OnFailure
      containers:
        - name: tokens
          {{- include "herald.container" . | nindent 10 }}
          env:
            - {name: HERALD_HTTP_ADDR, value: "{{ .Release.Name }}.{{ .Release.Namespace }}.svc:8500"}
            - {{ include "herald.fromSecret" (list . "HERALD_HTTP_TOKEN" "management-token") }}
            {{- range list "agent" "dns" "sync" }}
            - {{ include "herald.fromSecret" (list $ (upper .) (printf "%s-token" .)) }}
            {{- end }}
          command:
            - sh
            - -ec
            - |
              until herald acl policy list >/dev/null; do sleep 1; done
              # Usage: grant NAME SECRET RULES
              grant() {
                verb=update; herald acl policy read -name "$1" >/dev/null 2>&1 || verb=create
                herald acl policy $verb -name "$1" -rules "$3" >/dev/null
                HERALD_HTTP_TOKEN=$2 herald acl token read -self >/dev/null 2>&1 ||
                  herald acl token create -secret "$2" -description "$1" -policy-name "$1" >/dev/null
              }
              grant {{ .Release.Name }}-servers "$AGENT" 'node_prefix "{{ .Release.Name }}-server-" { policy = "write" }'
              grant {{ .Release.Name }}-dns "$DNS" 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } query_prefix "" { policy = "read" }'
              {{- if .Values.sync.enabled }}
              grant {{ .Release.Name }}-sync "$SYNC" '
                node "k8s-sync-{{ .Values.sync.cluster }}" { policy = "write" }
                service_prefix "" { policy = "write" }
                key "herald/sync/k8s-sync-{{ lower .Values.sync.cluster }}" { policy = "write" }
                session_prefix "{{ .Release.Name }}-server-" { policy = "write" }'
              {{- end }}
{{- end }}
