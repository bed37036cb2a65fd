{{- $name := printf "%s-server" .Release.Name }}
{{- $labels := include "herald.labels" (list . "server") }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.server.replicas }}
  # Otherwise the second pod would wait for the first to be ready, which takes a quorum.
  podManagementPolicy: Parallel
  # Gives a restarted server time to catch up before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      {{- include "herald.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 35
      {{- if .Values.server.antiAffinity }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- $labels | nindent 18 }}
      {{- end }}
      containers:
        - name: herald
          {{- include "herald.container" . | nindent 10 }}
          args:
            - agent
            - -server
            - -ui
            - -node=$(POD_NAME)
            - -bind=$(POD_IP)
            # `kubectl port-forward` connects to loopback.
            - -client=$(POD_IP) 127.0.0.1
            - -datacenter={{ .Values.datacenter }}
            - -data-dir=/consul/data
            - -bootstrap-expect={{ .Values.server.replicas }}
            - -retry-join={{ $name }}.{{ .Release.Namespace }}.svc
            # The name appears a moment after the pods.
            - -retry-interval=1s
            {{- if .Values.secure }}
            - -secure
            - -hcl=secure_ca { cert_file = "/consul/secret/ca.pem", key_file = "/consul/secret/ca-key.pem" }
            {{- end }}
            {{- if .Values.acl }}
            - -config-file=/consul/secret/acl.json
            {{- end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: HERALD_LOCAL_CONFIG, value: {{ toJson .Values.server.config | quote }}}
          ports:
            - {name: http, containerPort: 8500}
            - {name: dns-udp, containerPort: 8600, protocol: UDP}
            - {name: dns-tcp, containerPort: 8600}
          readinessProbe:
            httpGet: {port: http, path: "/v1/catalog/node/none?consistent"}
            periodSeconds: 3
          livenessProbe:
            httpGet: {port: http, path: /v1/status/leader}
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            # The Services for ready pods need a moment to stop sending queries here.
            preStop: {exec: {command: [sleep, "5"]}}
          resources: {{ toJson .Values.server.resources }}
          volumeMounts:
            - {name: data, mountPath: /consul/data}
            - {name: secret, mountPath: /consul/secret, readOnly: true}
      volumes:
        - name: secret
          secret: {secretName: {{ include "herald.secret" . }}, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.server.storage }}}}
        {{- with .Values.server.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
---
# The servers find each other by this name, before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- $labels | nindent 4 }}
  ports: [{name: rpc, port: 8300}]
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  selector: {{- $labels | nindent 4 }}
  ports: [{name: http, port: 8500}]
{{- /* Without a quorum no server is ready, but all still answer DNS. A Service that publishes those also
       sends queries to pods that have stopped, so it is only the fallback. */}}
{{- range $suffix, $ip := dict "dns" .Values.dns.clusterIP "dns-fallback" .Values.dns.fallbackClusterIP }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $suffix }}
spec:
  publishNotReadyAddresses: {{ ne $suffix "dns" }}
  {{- with $ip }}
  clusterIP: {{ . }}
  {{- end }}
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: dns-udp, port: 53, targetPort: dns-udp, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp}
{{- end }}
