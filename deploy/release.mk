# The targets of a release besides `make package`. The Makefile includes this file.

.PHONY: image chart release-check release-publish

##@ Release

image: ## the container image for this machine's architecture, saved beside the packages
	@./scripts/release image "$(STATIC)/packages"

chart: ## the Helm chart as an archive beside the packages; IMAGE=name sets its default image
	@./scripts/release chart "$(STATIC)/packages"

release-check: ## fail unless TAG is v followed by the version in Cargo.toml
	@./scripts/release check "$(TAG)"

release-publish: ## push the images of both architectures, and create the GitHub release of TAG from the packages
	@./scripts/release publish "$(TAG)" "$(STATIC)/packages"
