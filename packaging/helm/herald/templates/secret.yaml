{{- if not .Values.existingSecret }}
{{- /* An upgrade must not replace the CA or the tokens. */}}
{{- $old := (lookup "v1" "Secret" .Release.Namespace .Release.Name).data | default dict }}
{{- $ca := genCA (printf "herald agent CA %s" (randNumeric 12)) 36500 }}
{{- $new := dict "ca.pem" $ca.Cert "ca-key.pem" $ca.Key }}
{{- $tokens := dict }}
{{- range list "management" "agent" "dns" "sync" }}
{{- $key := printf "%s-token" . }}
{{- $_ := set $tokens . (get $old $key | b64dec | default uuidv4) }}
{{- $_ = set $new $key (get $tokens .) }}
{{- end }}
{{- /* The servers read their tokens from a file, since every user of a node can see arguments. */}}
{{- $own := dict "initial_management" $tokens.management "agent" $tokens.agent "dns" $tokens.dns }}
{{- $_ := set $new "acl.json" (toJson (dict "acl" (dict "enabled" true "default_policy" "deny" "tokens" $own))) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  # The servers' volumes outlive the release, and are useless without this.
  annotations: {helm.sh/resource-policy: keep}
data:
  {{- range $key, $value := $new }}
  {{ $key }}: {{ get $old $key | default (b64enc $value) }}
  {{- end }}
{{- end }}
