apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: sensors.example.com
spec:
  group: example.com
  scope: Namespaced
  names: {plural: sensors, singular: sensor, kind: Sensor, shortNames: [sn]}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Interval, type: integer, jsonPath: .spec.interval}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [interval]
              properties:
                interval: {type: integer, minimum: 1}
                unit: {type: string, default: celsius, enum: [celsius, kelvin]}
              x-kubernetes-validations:
                - rule: self.interval < 1000
                  message: more often than every 1000 s, please
            status:
              type: object
              x-kubernetes-preserve-unknown-fields: true
