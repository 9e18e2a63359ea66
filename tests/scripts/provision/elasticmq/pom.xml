<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>handstamp</groupId>
    <artifactId>test-jars</artifactId>
    <version>1</version>
    <relativePath>../parent.xml</relativePath>
  </parent>
  <artifactId>test-queue</artifactId>
  <dependencies>
    <dependency>
      <groupId>org.elasticmq</groupId>
      <artifactId>elasticmq-server_2.13</artifactId>
      <version>${elasticmq.version}</version>
    </dependency>
  </dependencies>
</project>
